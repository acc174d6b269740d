"""Q10. Decides whether an error about the data is a step's outcome, or may be the work of a rival: another
transaction, which has committed during the run."""

import time

import psycopg

# The constraints that see the rows of rivals, whatever the snapshot is: unique, exclusion and foreign key.
OF_KEYS = ("23505", "23P01", "23503")
# An error about one key is an outcome once it has come so often in a row. Rivals would have to add that key,
# and remove it again, between all these runs.
REPEATS_OF_KEY_MAX = 3
# The same for any other error. The second run sees what the rival of the first has done.
REPEATS_MAX = 2
# So many rejections are an outcome, even if each may have had a rival. They take about 2 s.
REJECTIONS_MAX = 32


class Rejections:
    """The errors of the database about the data that the runs of one attempt have met."""

    def __init__(self, limit_s: float) -> None:
        # From then on, there may be no time for a run that only makes sure.
        self._hurry_at = time.monotonic() + limit_s / 3
        self._count = 0
        # What tells the last rejection from others, and how often it has come in a row.
        self._sign: object = None
        self._repeats = 0

    def add(self, error: psycopg.Error, *, may_have_rival: bool) -> bool:
        """Counts a rejection. Returns whether it is the step's outcome."""
        # The details name the key, unless the user may not see it.
        is_of_key = error.sqlstate in OF_KEYS
        key = error.diag.message_detail if is_of_key else None
        sign = error.sqlstate, error.diag.message_primary, key
        self._sign, self._repeats = sign, self._repeats + 1 if sign == self._sign else 1
        self._count += 1

        return (
            not may_have_rival
            or (key is not None and self._repeats >= REPEATS_OF_KEY_MAX)
            or (not is_of_key and self._repeats >= REPEATS_MAX)
            or self._count >= REJECTIONS_MAX
            or (self._count > 1 and time.monotonic() >= self._hurry_at)
        )
