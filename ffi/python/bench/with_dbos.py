"""The same update in DBOS: a workflow with one transaction, whose id is the request's idempotency key."""

import os
from dataclasses import dataclass
from typing import Annotated

from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource
from fastapi import FastAPI, Header
from sqlalchemy import text

ADDRESS = os.environ["DATABASE"]
UPDATE = text(
    "insert into visits values (:page, 1) on conflict (page) do update set n = visits.n + 1 returning n"
)

DBOS(config={"name": "bench", "system_database_url": ADDRESS, "log_level": "ERROR"})
database = SQLAlchemyDatasource.create(ADDRESS)
app = FastAPI()


@dataclass
class Visit:
    page: str


@database.transaction(isolation_level="READ COMMITTED")
def update(page: str) -> int:
    return int(database.sql_session().execute(UPDATE, {"page": page}).scalar_one())


@DBOS.workflow()
def count(page: str) -> int:
    return int(update(page))


@app.post("/count")
def serve(visit: Visit, idempotency_key: Annotated[str, Header()]) -> int:
    with SetWorkflowID(idempotency_key):
        return int(count(visit.page))


DBOS.launch()
