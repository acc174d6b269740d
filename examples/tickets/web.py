"""The front end of the shop. It keeps nothing: the id of an order is the key of its call."""

import tickets
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

import halfmoon as hm

api = FastAPI(title="Tickets")
client = hm.Client()


@api.exception_handler(hm.ApiError)
def refused(request: Request, error: hm.ApiError) -> JSONResponse:
    return JSONResponse({"detail": error.message}, error.status)


@api.put("/orders/{id}", status_code=202)
def order(id: str, seat: str, customer: str) -> None:
    client.start(tickets.buy, tickets.Order(id, seat, customer), key=id)


@api.get("/orders/{id}")
def show(id: str) -> dict[str, str]:
    call = client.find(tickets.buy, key=id)
    if call.state().state != "finished":
        return {"state": client.call(tickets.state_of, id)}
    try:
        return {"state": "sold", "ticket": call.result()}
    except hm.Fail as failure:
        return {"state": "released", "why": str(failure)}


@api.put("/orders/{id}/card", status_code=202)
def pay(id: str, token: str) -> None:
    client.resolve(tickets.cards, id, token)


@api.delete("/orders/{id}", status_code=202)
def cancel(id: str) -> None:
    client.find(tickets.buy, key=id).cancel()
