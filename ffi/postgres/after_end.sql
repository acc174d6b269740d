reset all; set client_encoding = 'UTF8'; close all; unlisten *; discard temp; discard sequences;
select pg_advisory_unlock_all()
