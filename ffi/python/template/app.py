from dataclasses import dataclass

import halfmoon as hm

app = hm.App()
visits = app.table("visits", int, transactional=True)


@dataclass
class Visit:
    page: str


@app.function
def count(ctx: hm.Ctx, visit: Visit) -> int:
    """Counts a visit, and returns the new count."""
    return ctx.update(visits, visit.page, lambda old: (old or 0) + 1)
