"""Chooses the schedule of speculation, as a pure function of the plans and a session's situation.

`streaming.py` acts on the choice. `with_head.py` and `drafter_note.py` ask the same function what a draft model would achieve.
"""

from dataclasses import replace
from enum import StrEnum
from typing import NamedTuple

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.schedules.head_plan import HeadPlan
from dsd_core.speculation.schedules.plan import MAX_TURN_ROWS, Measurements, Plans, best_turn
from dsd_core.speculation.schedules.reliability import PRIOR_ACCEPTANCE

GROUP_LOAD, GROUP_FRAME_ROWS = 0.5, 4
"""Sessions travel in groups if frames of so many rows would occupy the bottleneck for this share of a round trip. Pipelined
frames would then mostly displace each other."""
TREE_SPEEDUP = 1.25
"""The factor by which second choices in flight speed up pipelining where rows are cheap, in simulation.
A trial counts on it for any rows."""


class Schedule(StrEnum):
    """When a session drafts, and when it sends frames. A request's statistics show the values."""

    PLAIN = "plain"
    """One token per round trip: rounds in which no draft is expected to pay."""
    ROUNDS = "rounds"
    """Draft, send one frame, and wait for its verdicts (`blocking.py`)."""
    IDLE_DRAFTING = "idle drafting"
    """Rounds whose drafts are made while the drafter's GPU is idle (`idle_drafting.py`)."""
    TURNS = "taking turns"
    """Small frames in flight, whose passes take turns with draft steps (`taking_turns.py`)."""
    TREES = "pipelined trees"
    """A tree of drafts in flight (`pipelined_trees.py`)."""
    AHEAD = "decoding ahead"
    """A node with the whole model decodes by itself, and streams its verdicts (`ahead_choice.py`)."""


PIPELINED = frozenset({Schedule.TURNS, Schedule.TREES})
"""The schedules with several frames in flight."""


class ScheduleReason(StrEnum):
    """Why a schedule was chosen. A request's statistics show the values."""

    FASTEST = "it is predicted to be the fastest"
    LOOKUPS = "it is predicted to beat plain decoding, and lookups add cheap branches"
    CONFIDENCE = "few drafts are right, and only the likely ones are sent"
    GUARD = "pipelining has proved slower, or is yet to be tried on stages of unknown speed"
    CROWD = "other sessions keep the stages busy"
    PREFILL = "the drafter's device is busy with the prompt"
    REPLICAS = "replicas verify drafts"
    USELESS_DRAFTS = "drafts have gained nothing on the replicas"
    FORCED = "it is forced"
    NO_DRAFTER = "idle drafting needs a draft model"
    BLOCKING = "speculation is set to blocking"
    OFF = "speculation is off, or has no source of drafts"


class ScheduleChoice(NamedTuple):
    schedule: Schedule
    token_seconds: float
    """The predicted time per token; 0 if there is no prediction."""
    reason: ScheduleReason


class Situation(NamedTuple):
    """The inputs of the choice besides the plans. The defaults are those of a draft model on one lane, in mid-answer."""

    costs: PipelineCosts
    has_drafter: bool = True
    """Whether the session has a drafter. Without one or a head, all drafts are lookups."""
    has_second_choices: bool = True
    """The drafter may propose several candidates for a position."""
    head: HeadPlan | None = None
    """The plan for a draft head, while that is the only source of drafts."""
    is_prompt: bool = False
    has_device_prefilled: bool = False
    """Whether the stage on the drafter's device is done with the prompt. It counts only while `is_prompt`."""
    serving_lanes: int = 1
    has_replicas: bool = False
    replicas_pay: bool = True
    is_guard_engaged: bool = False
    is_trial: bool = False
    """The prediction is for a trial against a head, and credits second choices even where rows are dear. The drafter has to
    win by the clock too, and without that credit a run of the head's hits often ends the trial of a faster drafter."""


def choose_schedule(plans: Plans, situation: Situation) -> ScheduleChoice:
    """Return the schedule to follow, its predicted time and the reason. What was measured goes before what is predicted."""
    if situation.is_prompt and not situation.has_device_prefilled and _drafts_while_idle(plans, situation):
        return _in_rounds(plans, situation, ScheduleReason.PREFILL)
    if situation.is_guard_engaged:
        return _in_rounds(plans, situation, ScheduleReason.GUARD)
    if situation.replicas_pay and situation.serving_lanes > 1:
        return _pipelined(plans, situation, ScheduleReason.REPLICAS)
    if situation.has_replicas and not situation.replicas_pay:  # On one lane, such drafts would only block the tip.
        return _in_rounds(plans, situation, ScheduleReason.USELESS_DRAFTS)
    if reason := _reason_for_rounds(plans, situation):
        return _in_rounds(plans, situation, reason)
    if _is_pipelining_faster(plans, situation):
        return _pipelined(plans, situation, ScheduleReason.FASTEST)
    return _pipelined(plans, situation, ScheduleReason.CONFIDENCE if plans.measured.takes_turns else ScheduleReason.LOOKUPS)


def force_schedule(schedule: Schedule, plans: Plans, situation: Situation) -> ScheduleChoice:
    """Return the choice of `schedule`, which is idle drafting or a pipelined one, whatever is predicted or was measured."""
    if schedule is Schedule.TREES:
        return _in_trees(plans, situation, ScheduleReason.FORCED)
    if schedule is Schedule.TURNS:
        return ScheduleChoice(schedule, _turn_seconds(plans.measured, situation), ScheduleReason.FORCED)
    if not situation.has_drafter:
        return _in_rounds(plans, situation, ScheduleReason.NO_DRAFTER)
    return ScheduleChoice(schedule, plans.rounds.token_seconds, ScheduleReason.FORCED)


def _reason_for_rounds(plans: Plans, situation: Situation) -> ScheduleReason | None:
    """Return why pipelining on one lane is predicted not to pay, or None if it pays."""
    measured, grouped = plans.measured, plans.grouped
    if grouped.groups * grouped.service(GROUP_FRAME_ROWS) > GROUP_LOAD * grouped.round_trip_seconds:
        return ScheduleReason.CROWD
    if situation.head is not None:
        pays = situation.head.frame_rows is not None
    elif measured.takes_turns:
        if grouped.groups:
            return ScheduleReason.CROWD
        if situation.is_prompt and (situation.costs.drafts_on_gpu or not situation.has_device_prefilled):
            return ScheduleReason.PREFILL
        if not plans.rounds.lookahead:
            # Turns follow each draft's own confidence, so a low rate is no reason to prefer plain decoding.
            hopeful = replace(measured, acceptance=max(measured.acceptance, PRIOR_ACCEPTANCE))
            plans = plans._replace(measured=hopeful)
        pays = _is_pipelining_faster(plans, situation)
    elif situation.has_drafter:
        pays = _is_pipelining_faster(plans, situation)
    else:  # Lookups make many cheap branches, which no prediction credits.
        pays = plans.pipelined.token_seconds < measured.with_graphs(is_steady=True).plain_seconds
    return None if pays else ScheduleReason.FASTEST


def _is_pipelining_faster(plans: Plans, situation: Situation) -> bool:
    """Compare the very predictions that a choice reports."""
    pipelined = _pipelined(plans, situation, ScheduleReason.FASTEST)
    rounds = _in_rounds(plans, situation, ScheduleReason.FASTEST)
    return pipelined.token_seconds < rounds.token_seconds


def _in_rounds(plans: Plans, situation: Situation, reason: ScheduleReason) -> ScheduleChoice:
    if _drafts_while_idle(plans, situation):
        # A chain foresees only the round in which all drafts are right.
        rounds = plans.rounds if _has_branches(situation) else plans.blocking
        return ScheduleChoice(Schedule.IDLE_DRAFTING, rounds.token_seconds, reason)
    rounds = situation.head.rounds if situation.head else plans.blocking
    return ScheduleChoice(Schedule.ROUNDS if rounds.lookahead else Schedule.PLAIN, rounds.token_seconds, reason)


def _pipelined(plans: Plans, situation: Situation, reason: ScheduleReason) -> ScheduleChoice:
    if situation.head is None and plans.measured.takes_turns and situation.serving_lanes == 1:
        return ScheduleChoice(Schedule.TURNS, _turn_seconds(plans.measured, situation), reason)
    return _in_trees(plans, situation, reason)


def _in_trees(plans: Plans, situation: Situation, reason: ScheduleReason) -> ScheduleChoice:
    if situation.head is not None:
        return ScheduleChoice(Schedule.TREES, situation.head.token_seconds, reason)
    return ScheduleChoice(Schedule.TREES, plans.pipelined.token_seconds / _branch_speedup(plans, situation), reason)


def _branch_speedup(plans: Plans, situation: Situation) -> float:
    """Predict what second choices in flight add. That is never more than the first choices gain over plain decoding."""
    credits_branches = situation.is_trial or not plans.measured.has_dear_rows
    if not (credits_branches and _has_branches(situation)):
        return 1.0
    chain_seconds = plans.pipelined.token_seconds  # It is 0 until costs are known.
    chain_speedup = plans.measured.plain_seconds / chain_seconds if chain_seconds else 1.0
    return min(max(chain_speedup, 1.0), TREE_SPEEDUP)


def _drafts_while_idle(plans: Plans, situation: Situation) -> bool:
    """Return whether a draft model shares a stage's GPU, and its drafts pay."""
    costs = situation.costs
    if not (situation.has_drafter and costs.drafts_on_gpu and costs.drafter_stage is not None and plans.rounds.lookahead):
        return False
    if situation.is_prompt:  # The GPU of a later stage is idle when the prompt leaves, and so its drafter prefills at once.
        return costs.drafter_stage == 0 and situation.serving_lanes == 1
    return not plans.grouped.groups  # Another group's pass fills the idle time.


def _turn_seconds(measured: Measurements, situation: Situation) -> float:
    """Predict the time per token in turns. A GPU's frame waits for no drafts, so it has one row."""
    return best_turn(measured, most=1 if situation.costs.drafts_on_gpu else MAX_TURN_ROWS)[0]


def _has_branches(situation: Situation) -> bool:
    return situation.has_drafter and situation.has_second_choices and not situation.costs.prefers_chains
