"""A simulation can be recorded for the page. tests/e2e/test_page.py opens such a recording."""

import json

from simulations.seeds.faults import Fault
from simulations.seeds.toy import Scenario


def test_a_recording_changes_nothing_of_the_run_and_outlives_the_site_that_it_follows(tmp_path):
    memory_gib = dict.fromkeys(("s0", "s1", "s2"), 6.0)
    scenario = Scenario(3, memory_gib, (Fault("kill", 8, 6, ("s0",)),), users=1, faulty_s=15.0)
    simulation, path = scenario.simulation(), tmp_path / "run.jsonl"
    outcome = simulation.run(record=path)
    assert outcome == scenario.simulation().run()
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert lines[0] == [lines[1][0], "format", 1]
    assert [document["site"] for _, topic, document in lines if topic == "here"] == ["s0", "s1"]
    assert any(document[1]["plan"] for _, topic, document in lines if topic == "detail")
    events = [document for _, topic, document in lines if topic == "events"][-1]
    assert ("s0", "is lost") in [(event["who"], event["text"]) for event in events]
