"""Plays the payment provider. The token of a card says what happens to its charge."""

import hmac
import json
import os
import time
from typing import Any

import httpx
from fastapi import BackgroundTasks, FastAPI, Header, HTTPException

WEBHOOK = os.environ.get("WEBHOOK", "http://localhost:8080/v1/webhooks/paid")
api = FastAPI(title="Provider")
charges: dict[str, int] = {}
refunds: set[str] = set()


@api.post("/{path}")
async def pay(path: str, body: dict[str, Any], then: BackgroundTasks, authorization: str = Header()) -> None:
    if authorization != "Bearer sesame":
        raise HTTPException(401)
    if path == "refunds":  # This also stops a charge that is still on its way.
        refunds.add(body["order"])
    elif body["card"] == "declined" or body["order"] in refunds:
        raise HTTPException(402)
    else:
        charges.setdefault(body["order"], body["cents"])
        if body["card"] == "broken":
            raise HTTPException(503)
        if body["card"] != "silent":
            then.add_task(confirm, json.dumps({"order": body["order"]}).encode())


def confirm(event: bytes) -> None:
    headers = {"x-signature": hmac.new(b"swordfish", event, "sha256").hexdigest()}
    for _ in range(60):
        try:
            httpx.post(WEBHOOK, content=event, headers=headers).raise_for_status()
            return
        except httpx.HTTPError:
            time.sleep(0.5)


@api.get("/books")
async def books() -> dict[str, dict[str, int]]:
    return {"charged": charges, "kept": {id: cents for id, cents in charges.items() if id not in refunds}}
