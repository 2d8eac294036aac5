//! Parsers for the small grammars of the Kubernetes API.
