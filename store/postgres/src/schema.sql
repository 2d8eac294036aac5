-- Format 1 of a store. The at sign stands for its schema.
--
-- The functions keep each step in one statement, so that no lock is held over a round trip to
-- a server. Their plans are cached while the tables are nearly empty, hence `enable_seqscan`.

-- One row. Its table's lock orders the appends.
CREATE TABLE @.store (
    format integer NOT NULL,
    id bigint NOT NULL
);

-- Positions have no gaps, and become visible in order.
CREATE TABLE @.journal (
    pos bigint PRIMARY KEY,
    -- Random, and chosen by the writer.
    id bigint NOT NULL,
    incarnation bigint,
    -- The time in microseconds, if the incarnation differs from that of the previous entry.
    skipped_at bigint,
    commands bytea NOT NULL
);

-- The state after the entry at `pos`. One is complete, and at most one is being written.
CREATE TABLE @.checkpoints (
    id bigint PRIMARY KEY,
    pos bigint NOT NULL,
    is_complete boolean NOT NULL UNIQUE,
    touched_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE @.chunks (
    checkpoint_id bigint REFERENCES @.checkpoints ON DELETE CASCADE,
    number bigint,
    data bytea NOT NULL,
    PRIMARY KEY (checkpoint_id, number)
);

-- Compression would take most of the time of an append.
ALTER TABLE @.journal ALTER commands SET STORAGE EXTERNAL;
ALTER TABLE @.chunks ALTER data SET STORAGE EXTERNAL;

-- Changes whenever data may have been lost: in another run of PostgreSQL, in another copy of the
-- database, and once the rows were loaded again.
CREATE FUNCTION @.incarnation() RETURNS bigint LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (
        SELECT hashtextextended(concat_ws(' ',
            extract(epoch FROM pg_postmaster_start_time()), pg_relation_filepath(tableoid), xmin
        ), 0)
        FROM @.store
    );
END $$;

-- Makes the commit of the current transaction durable, and bounds its waits for locks.
CREATE FUNCTION @.begin_write() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'the store needs the isolation level "read committed": run ALTER ROLE % SET default_transaction_isolation = ''read committed''',
            quote_ident(session_user);
    END IF;
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    PERFORM set_config('lock_timeout', '5s', true);
END $$;

-- Appends an entry, unless it is there already or the writer's last entry is not.
CREATE FUNCTION @.append(last_pos bigint, last_id bigint, new_id bigint, new_commands bytea)
RETURNS TABLE (pos bigint, skipped_at bigint)
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    own bigint := @.incarnation();
BEGIN
    PERFORM @.begin_write();
    LOCK TABLE @.store IN SHARE ROW EXCLUSIVE MODE;
    RETURN QUERY
    INSERT INTO @.journal AS added
    SELECT newest.pos + 1, new_id, own,
        CASE WHEN newest.incarnation IS DISTINCT FROM own
            THEN (extract(epoch FROM clock_timestamp()) * 1000000)::bigint END,
        new_commands
    FROM (SELECT j.pos, j.incarnation FROM @.journal j ORDER BY j.pos DESC LIMIT 1) newest
    WHERE EXISTS (SELECT FROM @.journal j WHERE j.pos = last_pos AND j.id = last_id)
        AND NOT EXISTS (SELECT FROM @.journal j WHERE j.pos > last_pos AND j.id = new_id)
    RETURNING added.pos, added.skipped_at;
END $$;

-- Returns the entry at `last_pos` without its commands, and about `max_bytes` of the later ones.
CREATE FUNCTION @.entries(last_pos bigint, max_bytes bigint)
RETURNS TABLE (pos bigint, id bigint, skipped_at bigint, commands bytea, newest bigint, has_standbys boolean)
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    -- A pooler can move a connection to a standby, which would serve an old state.
    IF pg_is_in_recovery() THEN
        RAISE 'the database is a standby';
    END IF;
    newest := (SELECT max(j.pos) FROM @.journal j);
    has_standbys := current_setting('synchronous_standby_names') <> '';
    FOR pos, id, skipped_at, commands IN
        SELECT j.pos, j.id, j.skipped_at, CASE WHEN j.pos > last_pos THEN j.commands ELSE '' END
        FROM @.journal j WHERE j.pos >= last_pos ORDER BY j.pos
    LOOP
        RETURN NEXT;
        max_bytes := max_bytes - octet_length(commands) - 100;
        EXIT WHEN max_bytes < 0;
    END LOOP;
END $$;

-- Returns whether an entry exists, and commits only once the synchronous standbys have it. The lock
-- on a row is written to the WAL, and leaves no dead row behind.
CREATE FUNCTION @.confirm(last_pos bigint, last_id bigint) RETURNS boolean
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    PERFORM @.begin_write();
    PERFORM FROM @.store FOR UPDATE;
    RETURN EXISTS (SELECT FROM @.journal j WHERE j.pos = last_pos AND j.id = last_id);
END $$;

-- Claims the next checkpoint, if the journal since the last one has `min_bytes`.
CREATE FUNCTION @.begin_checkpoint(new_id bigint, last_pos bigint, last_id bigint, min_bytes bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @.begin_write();
    DELETE FROM @.checkpoints WHERE NOT is_complete AND touched_at NOT BETWEEN
        clock_timestamp() - interval '10 s' AND clock_timestamp() + interval '10 s';
    INSERT INTO @.checkpoints (id, pos, is_complete)
    SELECT new_id, last_pos, false
    WHERE EXISTS (SELECT FROM @.journal j WHERE j.pos = last_pos AND j.id = last_id)
        AND min_bytes <= (
            SELECT sum(octet_length(j.commands) + 100) FROM @.journal j, @.checkpoints c
            WHERE c.is_complete AND j.pos > c.pos AND j.pos <= last_pos
        )
    ON CONFLICT DO NOTHING;
    RETURN FOUND;
END $$;

-- Replaces the complete checkpoint. The journal is kept from the replaced one on, for servers that
-- lag or have a write to settle.
CREATE FUNCTION @.finish_checkpoint(new_id bigint, chunk_count bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    new_pos bigint;
    old_pos bigint;
BEGIN
    PERFORM @.begin_write();
    SELECT pos INTO STRICT new_pos FROM @.checkpoints WHERE id = new_id AND NOT is_complete FOR UPDATE;
    IF chunk_count <> (SELECT count(*) FROM @.chunks WHERE checkpoint_id = new_id) THEN
        RAISE 'the checkpoint has lost chunks while it was written';
    END IF;
    DELETE FROM @.checkpoints WHERE is_complete RETURNING pos INTO STRICT old_pos;
    UPDATE @.checkpoints SET is_complete = true WHERE id = new_id;
    DELETE FROM @.journal WHERE pos < least(old_pos, new_pos);
END $$;
