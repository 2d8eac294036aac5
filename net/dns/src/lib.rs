//! A cluster DNS server and caching forwarder.
