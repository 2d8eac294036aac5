-- A store of format 1, as pg_dump has saved it.
SET check_function_bodies = false;
CREATE SCHEMA luthier;
CREATE FUNCTION luthier.append(last_pos bigint, last_id bigint, new_id bigint, new_commands bytea) RETURNS TABLE(pos bigint, skipped_at bigint)
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    own bigint := "luthier".incarnation();
BEGIN
    PERFORM "luthier".begin_write();
    LOCK TABLE "luthier".store IN SHARE ROW EXCLUSIVE MODE;
    RETURN QUERY
    INSERT INTO "luthier".journal AS added
    SELECT newest.pos + 1, new_id, own,
        CASE WHEN newest.incarnation IS DISTINCT FROM own
            THEN (extract(epoch FROM clock_timestamp()) * 1000000)::bigint END,
        new_commands
    FROM (SELECT j.pos, j.incarnation FROM "luthier".journal j ORDER BY j.pos DESC LIMIT 1) newest
    WHERE EXISTS (SELECT FROM "luthier".journal j WHERE j.pos = last_pos AND j.id = last_id)
        AND NOT EXISTS (SELECT FROM "luthier".journal j WHERE j.pos > last_pos AND j.id = new_id)
    RETURNING added.pos, added.skipped_at;
END $$;
CREATE FUNCTION luthier.begin_checkpoint(new_id bigint, last_pos bigint, last_id bigint, min_bytes bigint) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM "luthier".begin_write();
    DELETE FROM "luthier".checkpoints WHERE NOT is_complete AND touched_at NOT BETWEEN
        clock_timestamp() - interval '10 s' AND clock_timestamp() + interval '10 s';
    INSERT INTO "luthier".checkpoints (id, pos, is_complete)
    SELECT new_id, last_pos, false
    WHERE EXISTS (SELECT FROM "luthier".journal j WHERE j.pos = last_pos AND j.id = last_id)
        AND min_bytes <= (
            SELECT sum(octet_length(j.commands) + 100) FROM "luthier".journal j, "luthier".checkpoints c
            WHERE c.is_complete AND j.pos > c.pos AND j.pos <= last_pos
        )
    ON CONFLICT DO NOTHING;
    RETURN FOUND;
END $$;
CREATE FUNCTION luthier.begin_write() RETURNS void
    LANGUAGE plpgsql
    AS $$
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
CREATE FUNCTION luthier.confirm(last_pos bigint, last_id bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
BEGIN
    PERFORM "luthier".begin_write();
    PERFORM FROM "luthier".store FOR UPDATE;
    RETURN EXISTS (SELECT FROM "luthier".journal j WHERE j.pos = last_pos AND j.id = last_id);
END $$;
CREATE FUNCTION luthier.entries(last_pos bigint, max_bytes bigint) RETURNS TABLE(pos bigint, id bigint, skipped_at bigint, commands bytea, newest bigint, has_standbys boolean)
    LANGUAGE plpgsql STABLE
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
BEGIN
    -- A pooler can move a connection to a standby, which would serve an old state.
    IF pg_is_in_recovery() THEN
        RAISE 'the database is a standby';
    END IF;
    newest := (SELECT max(j.pos) FROM "luthier".journal j);
    has_standbys := current_setting('synchronous_standby_names') <> '';
    FOR pos, id, skipped_at, commands IN
        SELECT j.pos, j.id, j.skipped_at, CASE WHEN j.pos > last_pos THEN j.commands ELSE '' END
        FROM "luthier".journal j WHERE j.pos >= last_pos ORDER BY j.pos
    LOOP
        RETURN NEXT;
        max_bytes := max_bytes - octet_length(commands) - 100;
        EXIT WHEN max_bytes < 0;
    END LOOP;
END $$;
CREATE FUNCTION luthier.finish_checkpoint(new_id bigint, chunk_count bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE
    new_pos bigint;
    old_pos bigint;
BEGIN
    PERFORM "luthier".begin_write();
    SELECT pos INTO STRICT new_pos FROM "luthier".checkpoints WHERE id = new_id AND NOT is_complete FOR UPDATE;
    IF chunk_count <> (SELECT count(*) FROM "luthier".chunks WHERE checkpoint_id = new_id) THEN
        RAISE 'the checkpoint has lost chunks while it was written';
    END IF;
    DELETE FROM "luthier".checkpoints WHERE is_complete RETURNING pos INTO STRICT old_pos;
    UPDATE "luthier".checkpoints SET is_complete = true WHERE id = new_id;
    DELETE FROM "luthier".journal WHERE pos < least(old_pos, new_pos);
END $$;
CREATE FUNCTION luthier.incarnation() RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    RETURN (
        SELECT hashtextextended(concat_ws(' ',
            extract(epoch FROM pg_postmaster_start_time()), pg_relation_filepath(tableoid), xmin
        ), 0)
        FROM "luthier".store
    );
END $$;
CREATE TABLE luthier.checkpoints (
    id bigint NOT NULL,
    pos bigint NOT NULL,
    is_complete boolean NOT NULL,
    touched_at timestamp with time zone DEFAULT now() NOT NULL
);
CREATE TABLE luthier.chunks (
    checkpoint_id bigint NOT NULL,
    number bigint NOT NULL,
    data bytea NOT NULL
);
ALTER TABLE ONLY luthier.chunks ALTER COLUMN data SET STORAGE EXTERNAL;
CREATE TABLE luthier.journal (
    pos bigint NOT NULL,
    id bigint NOT NULL,
    incarnation bigint,
    skipped_at bigint,
    commands bytea NOT NULL
);
ALTER TABLE ONLY luthier.journal ALTER COLUMN commands SET STORAGE EXTERNAL;
CREATE TABLE luthier.store (
    format integer NOT NULL,
    id bigint NOT NULL
);
INSERT INTO luthier.checkpoints VALUES (7482471842450720912, 0, true, '2027-01-05 05:01:26.150884+00');
INSERT INTO luthier.chunks VALUES (7482471842450720912, 0, '\x0a0408022001');
INSERT INTO luthier.chunks VALUES (7482471842450720912, 1, '\x12180a0d696e2d636865636b706f696e74120131180220022801');
INSERT INTO luthier.journal VALUES (0, 7482471842450720912, NULL, NULL, '\x');
INSERT INTO luthier.journal VALUES (1, -3751509477227864956, -8947706333485250178, 1799125286242087, '\x');
INSERT INTO luthier.journal VALUES (2, 8602098471370788228, -8947706333485250178, NULL, '\x0a150a1312110a0f0a0a696e2d6a6f75726e616c120132');
INSERT INTO luthier.store VALUES (1, 7482471842450720912);
ALTER TABLE ONLY luthier.checkpoints
    ADD CONSTRAINT checkpoints_is_complete_key UNIQUE (is_complete);
ALTER TABLE ONLY luthier.checkpoints
    ADD CONSTRAINT checkpoints_pkey PRIMARY KEY (id);
ALTER TABLE ONLY luthier.chunks
    ADD CONSTRAINT chunks_pkey PRIMARY KEY (checkpoint_id, number);
ALTER TABLE ONLY luthier.journal
    ADD CONSTRAINT journal_pkey PRIMARY KEY (pos);
ALTER TABLE ONLY luthier.chunks
    ADD CONSTRAINT chunks_checkpoint_id_fkey FOREIGN KEY (checkpoint_id) REFERENCES luthier.checkpoints(id) ON DELETE CASCADE;
