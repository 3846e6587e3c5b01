"""The user switches, removes and replaces models."""

from tests.faults.week.household import OWN, Conversation, Violation
from tests.faults.week.model import Model
from tests.faults.week.pc import OFF, ON
from tests.faults.week.steps.power import down, start
from tests.faults.week.steps.step import step
from tests.faults.week.steps.talking import ask, gateways, words

USAGE_ERROR, NOT_FOUND = 2, 5


def other_models(household):
    is_possible = household.founder.power == ON and household.can_answer and household.has_room
    return [(name,) for name in household.models if is_possible and name != household.model.name]


@step(weight=1.2, choices=other_models)
def use(household, random, name):
    household.run(household.founder, "use", household.argument_for(name))
    household.model = household.models[name]


def pickers(household):
    return [(pc, name) for (name,) in other_models(household) for (pc,) in gateways(household)]


@step(weight=0.8, choices=pickers)
def pick(household, random, pc, name):
    """Try another model, and return to the present one by an app's picker. The checks see which model has answered."""
    model, entry = household.model, pc.request("/v1/models")[1]["data"][0]["id"]
    use(household, random, name)
    household.settle()
    household.wait_until(lambda: {"id": entry, "value": "unloaded"} in _listed(pc), f"{entry} to be listed as stored on {pc}")
    household.model, conversation = model, Conversation(pc, [{"role": "user", "content": words(random, 20)}])
    if error := ask(household, conversation, model=entry):
        raise Violation(f"a request on {pc} for the stored {entry} fails: {error}")


def _listed(pc):
    return [{"id": model["id"], **model["status"]} for model in pc.request("/v1/models")[1].get("data", ())]


def removable(household):
    return [(pc, name) for pc in household.pcs for name in (*household.models, "my-finetune")]


@step(weight=2.5, choices=removable)
def rm(household, random, pc, name):
    """The command may be refused. The checks see whether it has deleted too much."""
    done = pc.dsd("rm", household.argument_for(name) if name in household.models else name)
    is_served = name == household.model.name and pc.power != OFF
    if done.returncode == 0:
        household.happened.removed.append((pc, name))
    elif done.returncode not in (NOT_FOUND, *([USAGE_ERROR] if is_served else [])) or done.stderr.count("\n") != 1:
        raise Violation(f"`dsd rm` of {name} on {pc} exits with {done.returncode}: {done.stderr.strip()}")


def can_replace(household):
    if household.model.name != OWN:
        return [()]
    return [(household.founder,), tuple(household.pcs)] if household.running == household.pcs and household.has_room else []


@step(weight=0.8, choices=can_replace)
def replace_file(household, random, *stopped):
    """Save a fine-tune under the name of the user's model. If that is served, at least the founder is stopped."""
    for pc in reversed(stopped):
        down(household, random, pc)
    household.models[OWN] = Model(OWN, household.models[OWN].edition + 1)
    household.models[OWN].write(household.own_file)
    household.keep(household.own_file)
    household.model = household.models[household.model.name]
    for pc in stopped:
        start(household, pc)
