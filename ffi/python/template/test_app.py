import halfmoon as hm
from app import Visit, app, count, visits


def test_a_visit_counts_once_wherever_its_call_crashes() -> None:
    engine = hm.testing.Engine(app)
    assert engine.call(count, Visit("home")) == 1
    assert engine.call_with_crashes(count, Visit("home")) == 2
    assert engine.read(visits, "home") == 2
