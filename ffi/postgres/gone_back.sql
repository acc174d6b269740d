begin isolation level read committed;
select format(
    'the database has gone back: it lacks the SQL step of %s. Bring back its later state, or accept the loss '
    'with `insert into halfmoon.steps values (%L, now())`', to_timestamp(at_s), id) as gone_back
from (values EARLIER) earlier (id, at_s)
where at_s >= (select last_value from halfmoon.floor)
    and not exists (select from halfmoon.steps step where step.id = earlier.id);
commit;
