-- What external tables of Halfmoon need in a database. An engine runs this file at the first deployment of
-- such a table, if its user may. Otherwise, run it once by hand. It does no harm to run it again.
--
-- Read the objects from the view `halfmoon.objects`. Only engines may write.
--
-- The rules, E1 to E15, are in engine/roots/src/base/stores.rs. The functions that write need the isolation level
-- `read committed`: each of their statements has to see what was committed before it.

do $$
begin
    -- Engines that start together take turns. The number is "halfmoon" in ASCII.
    perform pg_advisory_xact_lock(7521412039863922542);
    -- `if not exists` would need the right to create schemas, even if this one exists.
    if not exists (select from pg_namespace where nspname = 'halfmoon') then
        create schema halfmoon;
    end if;
end $$;

create table if not exists halfmoon.tables (
    id integer generated always as identity primary key,
    name text not null unique,
    -- The owner.
    cluster text not null,
    era bigint not null,
    floor bigint not null default 0,
    exports bigint not null default 0
);

create table if not exists halfmoon.rows (
    table_id integer,
    key bytea,
    -- (era, cursor, counter, instance), in big-endian bytes.
    rank bytea not null,
    -- Null in a tombstone. `jsonb` would rewrite a value, so two attempts could read different bytes.
    value bytea,
    -- The rank again, but only in a tombstone. So other updates change no index.
    tombstone bytea,
    primary key (table_id, key)
);
create index if not exists rows_tombstone on halfmoon.rows (table_id, tombstone) where tombstone is not null;

-- Returns the header of a table. With a cluster, it checks the owner (E9).
create or replace function halfmoon.header(of_table text, of_cluster text, of_era bigint)
returns halfmoon.tables language plpgsql stable as $$
declare
    header halfmoon.tables;
begin
    if pg_is_in_recovery() then
        raise 'the server is a standby, and may lack writes';
    end if;

    select * into header from halfmoon.tables where name = of_table;
    if not found then
        raise 'there is no table %', of_table using errcode = 'HM002';
    elsif of_cluster is not null and (header.cluster, header.era) <> (of_cluster, of_era) then
        raise 'another cluster owns the table %', of_table using errcode = 'HM003';
    end if;
    return header;
end $$;

create or replace function halfmoon.create_table(of_table text, of_cluster text, of_era bigint)
returns halfmoon.tables language plpgsql as $$
begin
    -- A row that is found is written again. So this commit waits for the standbys, even if the first did not.
    insert into halfmoon.tables (name, cluster, era) values (of_table, of_cluster, of_era)
    on conflict (name) do update set name = excluded.name;
    return halfmoon.header(of_table, null, null);
end $$;

create or replace function halfmoon.transfer_table(
    of_table text, of_cluster text, of_era bigint, to_cluster text, to_era bigint
) returns halfmoon.tables language plpgsql as $$
declare
    header halfmoon.tables := halfmoon.header(of_table, of_cluster, of_era);
begin
    -- This waits for the puts and prunes under way (E9). The number is "half" in ASCII.
    perform pg_advisory_xact_lock(1751215206, header.id);
    header := halfmoon.header(of_table, of_cluster, of_era);

    update halfmoon.tables
    set cluster = to_cluster, era = to_era, floor = case when era = to_era then floor else 0 end
    where id = header.id returning * into header;
    return header;
end $$;

-- The function is stable, so the row and the header are of one moment (E6).
create or replace function halfmoon.get_row(
    of_table text, of_cluster text, of_era bigint, of_key bytea,
    out cluster text, out era bigint, out floor bigint, out exports bigint, out rank bytea, out value bytea
) language plpgsql stable as $$
declare
    header halfmoon.tables := halfmoon.header(of_table, of_cluster, of_era);
begin
    cluster := header.cluster; era := header.era; floor := header.floor; exports := header.exports;
    select r.rank, r.value into rank, value from halfmoon.rows r
    where r.table_id = header.id and r.key = of_key;
end $$;

create or replace function halfmoon.list_keys(
    of_table text, of_cluster text, of_era bigint, from_key bytea, end_key bytea, keys_max bigint,
    out cluster text, out era bigint, out floor bigint, out exports bigint, out keys bytea[]
) language plpgsql stable as $$
declare
    header halfmoon.tables := halfmoon.header(of_table, of_cluster, of_era);
begin
    cluster := header.cluster; era := header.era; floor := header.floor; exports := header.exports;
    keys := array(
        select key from halfmoon.rows
        where table_id = header.id and key >= from_key and key < end_key and value is not null
        order by key limit keys_max
    );
end $$;

-- A put that changes nothing still locks the row, so its commit waits for the standbys, too.
create or replace function halfmoon.put_rows(
    of_table text, of_cluster text, of_era bigint,
    keys bytea[], ranks bytea[], contents bytea[], as_of bigint, is_export boolean
) returns halfmoon.tables language plpgsql as $$
declare
    header halfmoon.tables := halfmoon.header(of_table, of_cluster, of_era);
begin
    perform pg_advisory_xact_lock_shared(1751215206, header.id); -- E9

    insert into halfmoon.rows as kept (table_id, key, rank, value, tombstone)
    select header.id, key, rank, value, case when value is null then rank end
    from unnest(keys, ranks, contents) as given (key, rank, value)
    on conflict (table_id, key) do update
    set rank = excluded.rank, value = excluded.value, tombstone = excluded.tombstone
    where kept.rank < excluded.rank; -- E3

    if is_export then
        update halfmoon.tables set exports = exports + 1 where id = header.id;
    end if;

    -- The floor is read after the write. So a put that misses a pruned tombstone sees the floor that has
    -- allowed the prune (E8).
    header := halfmoon.header(of_table, of_cluster, of_era);
    if as_of < header.floor then
        raise 'a write to the table % has come too late', of_table using errcode = 'HM004';
    end if;
    return header;
end $$;

create or replace function halfmoon.prune_rows(
    of_table text, of_cluster text, of_era bigint, new_floor bigint, below bytea
) returns halfmoon.tables language plpgsql as $$
declare
    -- So many rows take a fraction of a second.
    rows_max constant integer := 10000;
    header halfmoon.tables := halfmoon.header(of_table, of_cluster, of_era);
begin
    perform pg_advisory_xact_lock_shared(1751215206, header.id); -- E9
    header := halfmoon.header(of_table, of_cluster, of_era);

    update halfmoon.tables set floor = greatest(floor, new_floor) where id = header.id
    returning * into header;
    delete from halfmoon.rows where table_id = header.id and key = any (array(
        select key from halfmoon.rows where table_id = header.id and tombstone < below
        limit rows_max for update skip locked
    ));
    return header;
end $$;

-- These two return null for bytes that are no text, or no JSON.
create or replace function halfmoon.text_of(bytes bytea) returns text language plpgsql stable strict as $$
begin
    return convert_from(bytes, 'UTF8');
exception when data_exception then
    return null;
end $$;

create or replace function halfmoon.json_of(bytes bytea) returns jsonb language plpgsql stable strict as $$
begin
    return convert_from(bytes, 'UTF8')::jsonb;
exception when data_exception or program_limit_exceeded then
    return null;
end $$;

create or replace view halfmoon.objects as
select t.name as table_name, halfmoon.text_of(r.key) as key, halfmoon.json_of(r.value) as value,
    r.key as key_bytes, r.value as value_bytes
from halfmoon.tables t join halfmoon.rows r on r.table_id = t.id
where r.value is not null;
