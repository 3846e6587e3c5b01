"""The steps of a random run. Most only start something, so that it overlaps with the next ones."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from dsd_core.errors import DsdError
from dsd_core.network.access.control import AccessControl
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_launcher.backup_file import Backup
from dsd_node import control
from dsd_node.commands.invitations import Invitations
from testbed.simulation.machine import Computer, Machine
from tests.simulation.household import INTRUDER, MEMORIES, MODELS, Household
from tests.simulation.invariants import CLEANUP_SECONDS, DAY, REVOCATION_SECONDS
from tests.simulation.users import User
from tests.swarm_client import swarm_client

Step = Callable[[Household, User, Machine], Awaitable[object]]
"""A step gets a random user and machine, and returns whom it has affected, or None if it does not apply."""
WEIGHTS: dict[Step, float] = {}
LONG_SECONDS = 3600.0
"""How long a step waits for requests. An invariant notices one that stands still much sooner."""
QUIET_SECONDS = 900.0
"""Longer than any request waits for an absent machine."""
CPU_ROW_SHARE = 0.9


def step(weight: float) -> Callable[[Step], Step]:
    def register(function: Step) -> Step:
        WEIGHTS[function] = weight
        return function

    return register


# -- requests ----------------------------------------------------------------------------------------------------------


def _ask(user: User, share: float, new_tokens: int, times: int = 1, **options) -> User | None:
    if not user.wants_to_ask():
        return None
    for _ in range(times):
        user.tasks.start(user.ask(share, new_tokens, **options))
    return user


@step(20)
async def chat(home, user, machine):
    return _ask(user, home.random.uniform(0.0, 0.1), home.random.choice((1, 2, 4, 12)), continues=True)


@step(2)
async def stand_by(home, user, machine):
    """Ask for an answer with a standby lane, whether or not there is a second pipeline."""
    return _ask(user, 0.1, 40, continues=True, standby=1)


@step(2)
async def lanes(home, user, machine):
    """Ask for an answer on two lanes, whether or not there are replicas."""
    return _ask(user, 0.1, 40, continues=True, lanes=2)


@step(2)
async def time_answer(home, user, machine):
    if home.pace.can_measure:
        await home.pace.check(home.users[0])
        return home.users[0]


@step(3)
async def abandon(home, user, machine):
    return _ask(user, 0.1, 100, reads=home.random.randint(1, 4))


@step(2)
async def cancel(home, user, machine):
    """Cancel a request wherever it is: connecting, in a queue or decoding."""
    if user.tasks:
        home.random.choice(sorted(user.tasks, key=hash)).cancel()
        return user


@step(3)
async def fill_context(home, user, machine):
    return _ask(user, 1.0, 2)


@step(1)
async def queue_up(home, user, machine):
    return _ask(user, 0.5, 3, times=4)


@step(0.5)
async def outgrow(home, user, machine):
    """Start two answers that are admitted together, and then need more than the whole KV cache."""
    return _ask(user, 0.44, 100, times=2)


@step(4)
async def converse(home, user, machine):
    if user.conversation is None:
        if not user.wants_to_ask():
            return None
        user.conversation = asyncio.Queue()
        user.tasks.start(user.converse(home.random.uniform(0.2, 0.6)))
    else:
        user.conversation.put_nowait(home.random.random() < 0.7)
    return user


@step(0.3)
async def crowd_out(home, user, machine):
    """Ask for the whole context once a conversation is idle, and wait for the answer."""
    if any(each.tasks for each in home.users) or home.healthy != home.machines:
        return None
    await converse(home, user, machine)
    await asyncio.sleep(0)  # Until its task has begun, it would look idle.
    await home.world.until(lambda: user.conversation is None or (user.tasks and not user.requests), LONG_SECONDS)
    await asyncio.wait([user.tasks.start(user.ask(1.0, 2))])
    if user.conversation:
        user.conversation.put_nowait(False)
    return user


@step(0.5)
async def next_turn(home, user, machine):
    """Take two turns in a row."""
    if user.tasks or home.healthy != home.machines:
        return None
    for _ in range(2):
        await asyncio.wait([user.tasks.start(user.ask(0.1, 2, continues=True))])
    return user


# -- the owners --------------------------------------------------------------------------------------------------------


@step(1)
async def switch(home, user, machine):
    if home.is_private and home.founder in home.healthy:
        home.world.switch(model := MODELS[home.model is MODELS[0]])
        home.changes += 1
        return model.name


@step(0.3)
async def switch_in_answer(home, user, machine):
    """Switch once a long answer has begun, and wait for its end."""
    if not home.is_private or user.tasks or home.healthy != home.machines:
        return None
    answer = user.tasks.start(user.ask(0.05, 200))
    await home.world.until(lambda: answer.done() or any(request.received for request in user.requests), LONG_SECONDS)
    await switch(home, user, machine)
    await asyncio.wait([answer])
    return user


def _reload(home: Household, machine: Machine, **settings) -> Machine | None:
    if machine not in home.healthy or not machine.served:
        return None
    config = machine.config = replace(machine.config, **settings)
    control.ask(machine.data_dir, control.Reload(config.memory, idle_unload_seconds=config.idle_unload_seconds))
    return machine


@step(1)
async def resize(home, user, machine):
    """Change --memory, which reloads the node and may move layers."""
    if _reload(home, machine, memory=min(machine.computer.memory, home.random.choice(MEMORIES))):
        home.note_fault()
        return machine


@step(1.5)
async def unload_when_idle(home, user, machine):
    if _reload(home, machine, idle_unload_seconds=home.random.choice((2.0, 2.0, 2.0, 10.0, None))):
        await asyncio.sleep(home.random.uniform(1.0, 8.0))  # The next step comes before, during or after the unloading.
        return machine


@step(1)
async def slow_down(home, user, machine):
    machine.slowdown = 3.0 if machine.slowdown == 1.0 else 1.0
    home.changes += 1
    return machine


@step(1)
async def pause(home, user, machine):
    """Pause a machine in any phase, also one that is off. It stays a member, and a founder still revokes."""
    if machine not in home.paused:
        machine.pause(at_once=home.random.random() < 0.5)
        home.paused.append(machine)
        home.note_fault()
        await asyncio.sleep(home.random.uniform(0.0, 8.0))  # The next step comes before, during or after the unloading.
        return machine


@step(0.5)
async def shut_down(home, user, machine):
    if machine in home.healthy and machine.served:
        control.ask(machine.data_dir, control.Leave(home.random.choice((0.0, 20.0))))
        home.leaving.append(machine)
        home.note_fault()
        return machine


@step(0.5)
async def revoke(home, user, machine):
    if _can_revoke(home) and machine is not home.founder and machine in home.healthy:
        (await home.ledger()).revoke([machine.name])
        home.revoked_at[machine] = time.monotonic()
        home.note_fault()
        return machine


@step(0.1)
async def revoke_stage(home, user, machine):
    """Revoke a node that has served the user, and that ignores its revocation. The user asks again after a minute."""
    if not _can_revoke(home) or user.tasks or home.healthy != home.machines:
        return None
    began = time.monotonic()
    await asyncio.wait([user.tasks.start(user.ask(0.05, 2))])
    for stage in home.machines[1:]:
        if stage.prompted_at.get(user.mark, 0.0) > began and await revoke(home, user, stage):
            home.defiant.add(stage.name)
            await asyncio.sleep(REVOCATION_SECONDS + 1)
            await asyncio.wait([user.tasks.start(user.ask(0.05, 2))], timeout=10.0)
            break
    return user


@step(0.1)
async def intrude(home, user, machine):
    """Send a request of a guest who has been revoked for at least a minute, and ignores that. It is served once before."""
    if not _can_revoke(home) or home.healthy != home.machines:
        return None
    if home.intruder is None:
        await _ask_as_intruder(home)
        if home.intruder:
            home.defiant.add(INTRUDER)
            (await home.ledger()).revoke([INTRUDER])
            home.intruder_revoked_at = time.monotonic()
            await asyncio.sleep(REVOCATION_SECONDS + 1)
    if home.intruder:
        await _ask_as_intruder(home)
    return INTRUDER


async def _ask_as_intruder(home: Household) -> None:
    home.requests += 1
    with suppress(DsdError, TimeoutError):
        async with asyncio.timeout(10.0):
            if home.intruder is None:
                join = await home.invite(INTRUDER, may_serve=False)
                home.intruder = await swarm_client([join], home.model.name, drafter="none", keep=False).__aenter__()
            await home.intruder.generate(INTRUDER, max_new_tokens=2)


def _can_revoke(home: Household) -> bool:
    return home.is_private and (home.restores <= 1 or _all_know_each_other(home))  # TRUST.md states this limit.


@step(0.3)
async def back_up(home, user, machine):
    if home.is_private:
        home.back_up()
        return home.founder


# -- faults ------------------------------------------------------------------------------------------------------------


@step(1)
async def kill(home, user, machine):
    if machine.process:
        machine.kill()
        home.note_fault()
        return machine


@step(1)
async def freeze(home, user, machine):
    if machine.is_reachable:
        machine.freeze()
        home.note_fault()
        return machine


@step(1)
async def partition(home, user, machine):
    if machine not in (cut_off := home.world.network.cut_off):
        home.world.network.partition([*cut_off, machine])
        home.note_fault()
        return machine


@step(1)
async def hang(home, user, machine):
    if machine in home.healthy and machine.served:
        machine.hang()
        home.note_fault()
        return machine


@step(1)
async def break_link(home, user, machine):
    """Cut the link between two machines. The users, and any other machines, still reach both."""
    network, other = home.world.network, home.random.choice(home.machines)
    if other is not machine and network.reaches(machine, other):
        network.break_links([*network.broken_links, (machine, other)])
        home.note_fault()
        return f"{machine} and {other}"


@step(0.3)
async def fault_in_answer(home, user, machine):
    """Interrupt an answer by a fault of one of its stages, and repair that."""

    async def fail_and_repair(stage: Machine, answer: asyncio.Task) -> None:
        await home.random.choice((kill, freeze, partition, hang))(home, user, stage)
        await asyncio.wait([answer], timeout=home.random.uniform(1.0, 15.0))
        await repair(home, user, stage)

    return await _interrupt_between_timed_answers(home, fail_and_repair)


@step(1)
async def fault_with_late_inputs(home, user, machine):
    """Once an answer without drafts has late inputs, disturb it by another request, or by a fault that is then repaired."""
    if any(each.tasks for each in home.users) or home.healthy != home.machines:
        return None
    world, before = home.world, home.world.late_passes
    answer = user.tasks.start(user.ask(0.05, 100, speculation="off"))
    await world.until(lambda: answer.done() or world.late_passes > before, LONG_SECONDS)
    if stages := [each for request in user.requests for each in request.route]:
        disturb = home.random.choice((kill, freeze, partition, hang, break_link, chat, cancel))
        await disturb(home, user, stage := home.random.choice(stages))
        await asyncio.wait([answer], timeout=home.random.uniform(1.0, 15.0))
        await repair(home, user, stage)
    await asyncio.wait([answer])
    return user


@step(0.3)
async def fall_back_in_answer(home, user, machine):
    """Restart a stage of an answer with dear rows, as on its CPU. After the answer, it restarts as it was."""

    async def restart(stage: Machine, computer: Computer) -> None:
        await kill(home, user, stage)
        stage.computer = computer
        await repair(home, user, stage)

    async def fall_back(stage: Machine, answer: asyncio.Task) -> None:
        usual = stage.computer
        await restart(stage, replace(usual, row_share=CPU_ROW_SHARE, gpu=""))
        await asyncio.wait([answer])
        await restart(stage, usual)

    return await _interrupt_between_timed_answers(home, fall_back)


async def _interrupt_between_timed_answers(
    home: Household, interrupt: Callable[[Machine, asyncio.Task], Awaitable[None]]
) -> Machine | str | None:
    """Time the owner's request, `interrupt` a stage of a later answer, and time the request again."""
    owner, stage = home.users[0], ""
    if any(each.tasks for each in home.users) or home.healthy != home.machines:
        return None
    await _time_answer_when_calm(home, owner)
    answer = owner.tasks.start(owner.ask(0.05, 100))
    await home.world.until(lambda: answer.done() or any(request.received for request in owner.requests), LONG_SECONDS)
    if stages := [each for request in owner.requests for each in request.route]:
        await interrupt(stage := home.random.choice(stages), answer)
    await asyncio.wait([answer])
    await _time_answer_when_calm(home, owner)
    return stage


async def _time_answer_when_calm(home: Household, owner: User) -> None:
    await home.world.until(lambda: home.pace.can_measure or home.healthy != home.machines, LONG_SECONDS)
    await time_answer(home, owner, home.founder)


@step(0.3)
async def kill_after_quiet(home, user, machine):
    """Let a quarter of an hour pass without a request. Then one machine loses its power, or all do, and the user asks."""
    if any(each.requests for each in home.users) or home.healthy != home.machines:
        return None
    home.world.skip(QUIET_SECONDS)
    home.skipped_at = time.monotonic()
    await asyncio.sleep(CLEANUP_SECONDS + 2)
    for each in (killed := home.random.choice(([machine], home.machines))):
        each.kill()
    home.note_fault()
    _ask(user, 0.05, 2)
    return killed


@step(0.4)
async def restore(home, user, machine):
    """Replace the founder's disk, unless it has the only copy of a revocation, or a revoked machine is yet to be invited."""
    if home.is_private and not home.revoked_at and _all_know_each_other(home):
        home.founder.restore(home.backup)
        token = Backup.decode(home.backup, home.founder.data_dir).token
        if len(home.machines) == 2 and {peer for _, peer in token.seeds} == {home.founder.peer_id}:
            Invitations(home.founder.data_dir).admit()  # The only member is not in the backup.
        home.restores += 1
        home.note_fault()
        return home.founder


@step(0.5)
async def change_address(home, user, machine):
    """Move any machine but the second, at which clients that have been idle find the others again."""
    if machine is not home.machines[1] and _all_know_each_other(home):
        machine.change_address()
        home.readdressed_at[machine] = time.monotonic()
        home.note_fault()
        return machine


def _all_know_each_other(home: Household) -> bool:
    """Return whether all have saved the same revocations and the present addresses. The simulation has no DNS or mDNS."""
    saved = {each: LastSwarm(each.data_dir).seeds(()) for each in home.machines}
    addresses = {(each.address, each.peer_id) for each in home.machines}
    revocations = {
        AccessControl(each.peer_id, seeds.secret, seeds.invitation, each.data_dir).revocations for each, seeds in saved.items()
    }
    return len(revocations) == 1 and all(addresses <= set(seeds.peers) for seeds in saved.values())


@step(25)
async def repair(home, user, machine):
    """Mend a machine's links or its hang. Or else start, thaw and reconnect it, or resume it. A revoked one is invited anew."""
    network = home.world.network
    if machine.is_hung or network.has_broken_link(machine):
        network.break_links(link for link in network.broken_links if machine not in link)
        if machine.is_hung:
            machine.recover()
        home.note_fault()
        return machine
    if machine.name in home.defiant and time.monotonic() - home.revoked_at[machine] > REVOCATION_SECONDS:
        machine.kill()
    if machine.is_reachable and machine in home.paused:
        machine.resume()
        home.paused.remove(machine)
        home.note_fault()
        return machine
    if machine.is_reachable:
        return None
    network.partition(each for each in network.cut_off if each is not machine)
    if machine.process:
        machine.thaw()
    else:
        join = machine.config.join
        if home.revoked_at.pop(machine, None):
            join = [await home.invite(machine.name, may_serve=True)]
            home.defiant.discard(machine.name)
        home.leaving = [each for each in home.leaving if each is not machine]
        machine.start(join=join)
    home.note_fault()
    return machine


# -- time --------------------------------------------------------------------------------------------------------------


@step(3)
async def tick(home, user, machine):
    await asyncio.sleep(0.5)
    return ""


@step(0.4)
async def wait(home, user, machine):
    await asyncio.sleep(seconds := home.random.choice((12, 12, 40, 70)))
    return f"{seconds} s"


@step(0.2)
async def pass_days(home, user, machine):
    """Skip days, once no request runs. To the nodes it is as if all machines had slept."""
    await home.world.until(lambda: not any(each.requests for each in home.users), LONG_SECONDS, "requests still run")
    home.world.skip((days := home.random.choice((1, 4, 8))) * DAY)
    home.skipped_at = time.monotonic()
    home.note_fault()
    await asyncio.sleep(CLEANUP_SECONDS + 2)
    return days


@step(1)
async def rebalance(home, user, machine):
    """Order the better split, if one waits. That may pause the model."""
    if machine in home.healthy and machine.served and not control.pending(machine.data_dir):
        control.ask(machine.data_dir, control.Rebalance())
        home.note_fault()
        return machine
