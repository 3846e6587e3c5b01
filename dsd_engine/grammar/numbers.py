"""JSON numbers within a range, as terminals of a Lark grammar.

llguidance's own numbers have any number of digits, so a model can loop in one for ever. These have as many as a double or a
64-bit integer needs, or as the bounds have.
"""

import math
import sys
from decimal import Decimal

MAX_DIGITS = 20
"""The maximum number of digits in a generated number, enough for 2**64. A double needs 17."""
MAX_BOUND_DIGITS = 80
"""The maximum number of digits of an integer whose bounds ask for more than MAX_DIGITS. 256 bits need 78."""
MAX_LEADING_ZEROS = 10
"""The maximum number of zeros after "0." that do not count as significant digits."""
MAX_FRACTIONS = 100
"""The maximum number of fractional parts that are listed for a `multipleOf`."""
FRACTION = r"(\.[0-9]+)?"
DECIMAL = (
    rf"(/[1-9][0-9]*{FRACTION}/ & /[0-9.]{{1,{MAX_DIGITS}}}/ | /0(\.0{{0,{MAX_LEADING_ZEROS}}}([1-9][0-9]{{0,16}}|0))?/)"
)
MANTISSA = r"/[1-9](\.[0-9]{1,16})?/"


def integer_terminal(low: float, high: float) -> str:
    """Return the integers from `low` to `high` inclusive, or "" if there are none. Bounds may be infinite."""
    asked = [len(str(abs(int(bound)))) + 1 for bound in (low, high) if 10**MAX_DIGITS <= abs(bound) < math.inf]
    digits = min(max(asked, default=MAX_DIGITS), MAX_BOUND_DIGITS)
    shape = f"/0|[1-9][0-9]{{0,{digits - 1}}}/"
    halves = [
        (sign, _between(shape, max(least, Decimal(1)) if sign else least, most, digits))
        for sign, least, most in _halves(low, high)
    ]
    return " | ".join(f"{sign}({terminal})" for sign, terminal in halves if terminal)


def number_terminal(low: float, high: float, *, exponents: bool, fractions: str = "") -> str:
    """Return the numbers from `low` to `high` inclusive, or "" if there are none.

    Without `exponents`, scientific notation is used only where the range needs it. `fractions` is from `fractions_of`.
    """
    options = []
    for sign, least, most in _halves(low, high):
        plain = _between(f"{DECIMAL} & {fractions}" if fractions else DECIMAL, least, most)
        forms = [plain] if plain else []
        if not fractions and most and (exponents or not 10.0**-MAX_LEADING_ZEROS < most < 10**MAX_DIGITS):
            forms += _scientific(least, most)
        options += [f"{sign}({form})" for form in forms]
    return " | ".join(options)


def fractions_of(step: float) -> str | None:
    """Return a terminal for the unsigned multiples of a `step` that divides 1, such as 0.01 or 0.25; None for other steps."""
    exact = Decimal(repr(step)).normalize()
    if exact <= 1 and exact.as_tuple().digits == (1,):
        return rf"/[0-9]+(\.[0-9]{{0,{-exact.adjusted()}}}0?)?/"
    if exact * MAX_FRACTIONS < 1 or 1 % exact:
        return None
    endings = [f"{exact * count:f}".partition(".")[2].rstrip("0") for count in range(int(1 / exact))]
    return rf"/[0-9]+(\.({'|'.join(endings)})0{{0,2}})?/"


def _halves(low: float, high: float) -> list[tuple[str, Decimal, Decimal]]:
    """Split a range at zero into (sign, least magnitude, greatest magnitude)."""
    halves = [("", max(0, low), high), *([('"-" ', max(0, -high), -low)] if low < 0 else [])]
    return [(sign, Decimal(repr(least)), Decimal(repr(abs(most)))) for sign, least, most in halves if least <= most]


def _scientific(least: Decimal, most: Decimal) -> list[str]:
    """Return the forms of finite doubles with an exponent, whose magnitudes are in a range."""
    forms = [rf"/(0|[1-9][0-9]{{0,5}})(\.[0-9]{{1,{MAX_DIGITS - 6}}})?[eE][+-]?[0-9]{{1,2}}/"]
    forms = forms if not least and most.is_infinite() else []
    least, most = max(least, Decimal("5e-324")), min(most, Decimal(repr(sys.float_info.max)))
    first, last = least.adjusted(), most.adjusted()
    for start, stop in dict.fromkeys([(first, first), (first + 1, last - 1), (last, last)]):
        if start <= stop and least <= most:
            lowest = least.scaleb(-first) if start == first else Decimal(0)
            mantissa = _between(MANTISSA, lowest, most.scaleb(-last) if stop == last else Decimal("inf"))
            powers = [(sign or '"+"? ', _between("/0|[1-9][0-9]*/", low, high)) for sign, low, high in _halves(start, stop)]
            exponent = " | ".join(f'{sign}"0"? ({power})' for sign, power in powers)
            forms.append(f"({mantissa}) /[eE]/ ({exponent})")
    return forms


def _between(shape: str, least: Decimal, most: Decimal, digits: int = MAX_DIGITS) -> str:
    """Restrict the unsigned decimals of `shape`, which are below 10**digits, to a range; "" if it is out of their reach."""
    smallest = Decimal(1).scaleb(-MAX_LEADING_ZEROS - 1)
    least, most = max(least, smallest) if least else least, most if most >= smallest else Decimal(0)
    if least > most or least >= 10**digits:
        return ""
    lower = f" & /{_above(least, or_equal=True)}/" if least else ""
    upper = f" & ~/{_above(most, or_equal=False)}/" if most < 10**digits else ""
    return shape + lower + upper


def _above(bound: Decimal, *, or_equal: bool) -> str:
    """Return a regex that tells which well-formed unsigned decimals exceed `bound`."""
    whole, _, fraction = f"{bound:f}".partition(".")
    fraction = fraction.rstrip("0")
    # Built from the last digit backwards: either this digit is greater, or it is equal and the rest decides.
    regex = ".*" if or_equal else "0*[1-9].*"
    for digit in reversed(fraction):
        regex = f"9{regex}" if digit == "9" else f"({digit}{regex}|[{int(digit) + 1}-9].*)"
    regex = regex if or_equal and not fraction else rf"\.{regex}"
    for rest, digit in enumerate(reversed(whole)):
        regex = f"9{regex}" if digit == "9" else f"({digit}{regex}|[{int(digit) + 1}-9][0-9]{{{rest}}}.*)"
    return f"{regex}|[0-9]{{{len(whole) + 1}}}.*"
