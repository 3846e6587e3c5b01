"""Rules for the members of an object: in the schema's order, or in any order with each at most once.

Only 62 properties of an object can be kept from repeating. If 62 or more are required, they come in the schema's order.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

from dsd_core.errors import UsageError
from dsd_engine.grammar.rules import Rules

STATE_BITS = 64
"""Bits of the parameter that a rule of llguidance carries."""
MAX_EARLY_UNDECLARED = 3
"""The maximum number of undeclared members before all required ones are written.

Without a limit, a model that forgot a required member would invent others for ever.
"""


@dataclass(frozen=True, slots=True)
class ObjectMember:
    rule: str
    """The grammar rule for the member's key and value."""
    is_required: bool


@dataclass(frozen=True, slots=True)
class Members:
    """The members that a JSON object may contain, and the bounds on their number."""

    declared: Sequence[ObjectMember]
    undeclared: str
    """The rule of any other member; empty if the object is closed."""
    separator: str
    least: int = 0
    most: float = math.inf
    max_early: int = MAX_EARLY_UNDECLARED

    def rule(self, rules: Rules, *, any_order: bool) -> str | None:
        """Return the expression for what stands between the braces; None if no number of members fits."""
        required = sum(member.is_required for member in self.declared)
        available = math.inf if self.undeclared else len(self.declared)
        if self.most < required or self.least > available:
            return None
        if not self.most or not available:
            return ""
        is_counted = self.least > max(1, required) or self.most < available
        if is_counted or (any_order and self.declared and available > 1 and required < STATE_BITS - 2):
            body = self._tracked(rules, required, is_counted=is_counted, any_order=any_order)
        else:
            rest = [ObjectMember(f"{self.undeclared} ({self.separator} {self.undeclared})*", False)] if self.undeclared else []
            body = self._in_order(rules, [*self.declared, *rest])
        return body if required or self.least else f"({body})?"

    def _in_order(self, rules: Rules, members: Sequence[ObjectMember]) -> str:
        """Return a rule for at least one of `members`. Halving keeps the grammar linear in size and shallow."""
        if len(members) == 1:
            return rules.rule(members[0].rule)
        left, right = members[: len(members) // 2], members[len(members) // 2 :]
        first, second = self._in_order(rules, left), self._in_order(rules, right)
        both = f"{first} ({self.separator} {second}){'' if any(member.is_required for member in right) else '?'}"
        return rules.rule(both if any(member.is_required for member in left) else f"{both} | {second}")

    def _tracked(self, rules: Rules, required: int, *, is_counted: bool, any_order: bool) -> str:
        """Return a parametric rule for at least one member.

        Its low bits say which declared members were written, the required ones first; optional ones without a bit may repeat.
        Its high bits count: all members that are not required if `is_counted`, else the undeclared ones.
        """
        members = sorted(self.declared, key=lambda member: not member.is_required)
        least, most = self.least - required, self.most - required
        largest = int(most if most < math.inf else least) if is_counted else self.max_early
        tracked = STATE_BITS - (max(1, largest.bit_length()) if is_counted or self.undeclared else 0)
        if is_counted and len(members) > tracked:
            raise UsageError("minProperties and maxProperties cannot be enforced for so many properties", "leave them out")
        counter = f"[{tracked}:{STATE_BITS}]"
        complete = f"is_ones([0:{required}])" if required else ""
        below_max = f"lt({counter},{most})" if is_counted and most < math.inf else ""
        member, counted, after = rules.new_name(), rules.new_name(), rules.new_name()

        options, counted_options = list[str](), list[str]()
        for bit, each in enumerate(members):
            in_turn = f"bit_set({bit - 1})" if bit and each.is_required and not any_order else ""
            state = f"set_bit({bit}){_if(f'bit_clear({bit})', in_turn)}" if bit < tracked else "_"
            (counted_options if is_counted and not each.is_required else options).append(f"{each.rule} {after}::{state}")
        # llguidance loses a change of the parameter in a rule that it inlines, or that may be empty. So these rules have a
        # guard, if only one that always holds, and the count changes before its member.
        always = f"ge({counter},0)"
        if self.undeclared:
            counted_options.append(f"{self.undeclared} {after}::_{_if(always)}")
        if counted_options:
            early = f"or({complete},lt({counter},{self.max_early}))" if complete and not is_counted else ""
            options.append(f"{counted}::incr({counter}){_if(below_max or early or always)}")
            rules.add(f"{counted}::_", "\n | ".join(counted_options))
        rules.add(f"{member}::_", "\n | ".join(options))

        any_left = "" if self.undeclared or len(members) > tracked else f"not(is_ones([0:{len(members)}]))"
        may_go_on = _if(any_left, f"or({below_max},not({complete}))" if below_max and complete else below_max)
        may_end = _if(complete, f"ge({counter},{least})" if is_counted and least > 0 else "")
        rules.add(f"{after}::_", f'{self.separator} {member}::_{may_go_on}\n | ""{may_end}')
        return f"{member}::0x0"


def _if(*conditions: str) -> str:
    """Return the guard that requires all non-empty `conditions`."""
    given = list(filter(None, conditions))
    return f" %if {reduce(lambda left, right: f'and({left},{right})', given)}" if given else ""
