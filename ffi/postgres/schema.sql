-- What SQL steps of Halfmoon need in a database. A worker runs this file if the schema is missing, and if its
-- user may. Otherwise, run it once by hand. It does no harm to run it again.
--
-- A client makes a step with these statements. ID is a random UUID of the call, and AT_S is the call's time
-- before the step, in seconds since 1970. Both are the same in every attempt (Q2).
--
--   begin; select halfmoon.begin_step(ID, AT_S, LIMIT_MS);    -- the result of an earlier attempt, or null
--   ...                                                       -- if it is null: the body
--   select halfmoon.end_step(ID, AT_S, RESULT); commit;       -- otherwise: only `commit`
--
-- RESULT is `+` and the value as JSON, or `-` and the text of an error. If the body or its commit fails for
-- good, the client rolls back, and makes the step again: without the body, and with the error as its RESULT.
-- A result counts only once `commit` has succeeded. The body must not end the transaction.
--
-- Most steps have no row yet. So a client may first make an *optimistic* run, which costs the server less:
--
--   begin; set local statement_timeout = LIMIT_MS; set local idle_in_transaction_session_timeout = LIMIT_MS;
--   ...                                                       -- the body
--   call halfmoon.add_step(ID, AT_S, RESULT); commit;
--
-- If any of that fails, the client rolls back, and makes the step as above. Only a client whose bodies cannot
-- commit by themselves may do this, because no later attempt would notice such a commit.
--
-- A body may change its session. So the statements of `before_end.sql` follow the body: its deferred triggers
-- run with its role, and the row is written with that of the user. Those of `after_end.sql` follow `commit`
-- and `rollback`. They are in the same message, so that a pooler gives them the same session.
--
-- Each `begin` names its isolation level, which is `serializable` unless the program has chosen another.
-- The statements of `gone_back.sql` come before it, in the same message. They are a transaction of their own,
-- because their search would let serializable steps conflict with each other.
--
-- Now and then, a client deletes old rows, until this returns false:
--
--   begin isolation level read committed; select halfmoon.prune(AT_S); commit;
--
-- Q1. The result commits with the body. So a step has a row if, and only if, it has happened.
-- Q2. The id differs between calls, even if they have the same idempotency key.
-- Q3. An error is stored, too. Otherwise a late rival could succeed after the call has reported the error.
-- Q4. Rows are deleted only below the floor, and no step begins below it.
-- Q5. A step reads the floor after it has inserted its row. The floor is a sequence, because sequences ignore
--     snapshots. So a step that misses a deleted row sees the floor that has allowed the deletion.
-- Q6. The commit is flushed, also on synchronous standbys, whatever the settings of the server are.
-- Q7. A row that is found is written again. So this commit waits for the standbys, even if the first did not.
-- Q8. A commit whose wait for the standbys is cancelled succeeds with a warning. Its outcome is unknown.
-- Q9. No step begins while the database lacks the last step of its function, or the last one that the cluster
--     knows of. A database keeps its commits in order, so it then has all earlier ones, too.
-- Q10. An error of the database about the data is stored only if no transaction has committed during its run
--     (`rivals.sql`), or if it repeats. Constraints see the rows of rivals, which the body cannot see.

do $$
begin
    -- Workers that start together take turns. The number is "halfmoon" in ASCII.
    perform pg_advisory_xact_lock(7521412039863922542);
    -- `if not exists` would need the right to create schemas, even if this one exists.
    if not exists (select from pg_namespace where nspname = 'halfmoon') then
        create schema halfmoon;
    end if;
end $$;

create table if not exists halfmoon.steps (
    id uuid primary key,
    at timestamptz not null,
    result bytea
);
create index if not exists steps_at on halfmoon.steps (at);

-- In seconds since 1970. It only rises.
create sequence if not exists halfmoon.floor minvalue 0;

-- A step reaches its row by an insert or an upsert. Unlike a search, that takes no predicate lock, which
-- would let serializable steps conflict with each other.
create or replace function halfmoon.begin_step(step uuid, at_s bigint, limit_ms bigint)
returns bytea language plpgsql as $$
declare
    setting text;
    stored bytea;
    floor_s bigint;
begin
    -- The server ends the transaction of a worker that hangs or is gone. Stricter limits stay.
    foreach setting in array
        array['statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout']
    loop
        if current_setting(setting) = '0' or current_setting(setting)::interval > limit_ms * interval '1 ms'
        then
            setting := set_config(setting, limit_ms::text, true);
        end if;
    end loop;

    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        setting := set_config('synchronous_commit', 'on', true); -- Q6
    end if;

    -- A rival attempt waits here.
    insert into halfmoon.steps as old (id, at) values (step, to_timestamp(at_s))
    on conflict (id) do update set result = coalesce(old.result, '') -- Q7
    returning result into stored;
    if stored = '' then
        raise 'the outcome of SQL step % is unknown: its body has committed by itself', step
        using errcode = 'HM001';
    elsif stored is not null then
        return stored;
    end if;

    select last_value into floor_s from halfmoon.floor; -- Q5
    if at_s < floor_s then -- Q4
        raise 'the outcome of SQL step % is unknown: it is of %, and steps before % are forgotten',
            step, to_timestamp(at_s), to_timestamp(floor_s)
        using errcode = 'HM001';
    end if;
    return null;
end $$;

create or replace function halfmoon.end_step(step uuid, at_s bigint, outcome bytea)
returns void language plpgsql as $$
begin
    insert into halfmoon.steps (id, at, result) values (step, to_timestamp(at_s), outcome)
    on conflict (id) do update set result = excluded.result; -- Q1, Q3
end $$;

-- Fails if the step has a row, or may have had one. `begin_step` then tells which it is.
create or replace procedure halfmoon.add_step(step uuid, at_s bigint, outcome bytea)
language plpgsql as $$
declare
    floor_s bigint;
begin
    if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
        set local synchronous_commit = on; -- Q6
    end if;

    -- It waits for a rival that has inserted the row.
    insert into halfmoon.steps (id, at, result) values (step, to_timestamp(at_s), outcome); -- Q1, Q3

    select f.last_value into floor_s from halfmoon.floor f; -- Q5
    if floor_s > at_s then -- Q4
        raise serialization_failure;
    end if;
end $$;

-- Deletes some rows that are older than seven days. Returns whether there may be more.
create or replace function halfmoon.prune(now_s bigint)
returns boolean language plpgsql as $$
declare
    -- So many rows take a fraction of a second.
    rows_max constant integer := 10000;
    floor_s bigint;
    deleted integer;
begin
    -- Two workers at once could lower the floor.
    if not pg_try_advisory_xact_lock(7521412039863922542) then
        return false;
    end if;

    -- A floor in the future would refuse all steps. So it follows the slower one of two clocks.
    floor_s := least(now_s, extract(epoch from now())::bigint) - 7 * 24 * 3600;
    select setval('halfmoon.floor', greatest(last_value, floor_s)) into floor_s from halfmoon.floor; -- Q4

    delete from halfmoon.steps where id = any (array(
        select id from halfmoon.steps where at < to_timestamp(floor_s)
        order by at limit rows_max for update skip locked
    ));
    get diagnostics deleted = row_count;
    return deleted = rows_max;
end $$;
