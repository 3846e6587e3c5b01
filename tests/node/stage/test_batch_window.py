"""A batch waits briefly for sessions whose next frame usually arrives soon, and for no others."""

from dsd_core.speculation.stage_tree import StageTree
from dsd_node.stage.groups import BatchWindow

LONGEST = 0.01


def test_the_batch_waits_for_a_session_that_last_replied_quickly() -> None:
    absences, near = BatchWindow(), StageTree(8)
    absences.on_result(near, 1.0)
    assert absences.closes_at(1.001, LONGEST) == 1.001  # nothing is known of him yet
    absences.on_frame(near)
    absences.on_result(near, 2.0)
    assert absences.closes_at(2.001, LONGEST) == 2.0 + LONGEST
    absences.on_frame(near)
    assert absences.closes_at(2.002, LONGEST) == 2.002


def test_the_batch_does_not_wait_for_a_slow_or_closed_session() -> None:
    absences, far = BatchWindow(), StageTree(8)
    for answered in (1.0, 2.0):
        absences.on_result(far, answered)
        assert absences.closes_at(answered + 0.05, LONGEST) == answered + 0.05
        absences.on_frame(far)
    absences.on_result(far, 3.0)
    assert absences.closes_at(3.0, LONGEST) == 3.0
    absences.on_frame(far)  # this once soon
    absences.on_result(far, 4.0)
    del far
    assert absences.closes_at(4.0, LONGEST) == 4.0
