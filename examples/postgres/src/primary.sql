-- Prepares a primary for its term. No standby can confirm this, because none can connect before it.
SET synchronous_commit = local;
\getenv password PGPASSWORD

BEGIN;
SELECT format('DROP ROLE %I', rolname) FROM pg_roles WHERE rolname ~ '^pgfleet_term_\d+$' \gexec
CREATE ROLE :"replicator" LOGIN REPLICATION PASSWORD :'password';
ALTER ROLE postgres PASSWORD :'password';
COMMIT;
