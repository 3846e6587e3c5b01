"""Regular expressions for each string `format` that llguidance supports, for strings written without JSON quotes."""

_DATE = (
    r"[0-9]{4}-((0[13578]|1[02])-(0[1-9]|[12][0-9]|3[01])|(0[469]|11)-(0[1-9]|[12][0-9]|30)|02-(0[1-9]|[12][0-9]))"
)
_HOURS = r"([01][0-9]|2[0-3]):[0-5][0-9]"
_TIME = rf"{_HOURS}:([0-5][0-9]|60)(\.[0-9]+)?([Zz]|[+-]{_HOURS})"

_CLOCK = r"T([0-9]+H([0-9]+M([0-9]+S)?)?|[0-9]+M([0-9]+S)?|[0-9]+S)"
_DAYS = r"([0-9]+Y([0-9]+M([0-9]+D)?)?|[0-9]+M([0-9]+D)?|[0-9]+D)"

_BYTE = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IPV4 = rf"({_BYTE}\.){{3}}{_BYTE}"
_PAIR = "[0-9A-Fa-f]{1,4}"
_IPV6 = "|".join(
    [
        f"({_PAIR}:){{7}}{_PAIR}",
        f"({_PAIR}:){{1,7}}:",
        *(f"({_PAIR}:){{1,{7 - after}}}(:{_PAIR}){{1,{after}}}" for after in range(1, 7)),
        f":(:{_PAIR}){{1,7}}",
        "::",
    ]
)

_ATOM = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+"
_LABEL = r"[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?"
_SHORT_LABEL = r"[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?"

_PLAIN = r"[A-Za-z0-9._~!$&'()*+,;=-]|%[0-9A-Fa-f]{2}"
_PATH = rf"({_PLAIN}|[:@])"
_HOST = rf"(\[({_IPV6}|[Vv][0-9A-Fa-f]+\.[A-Za-z0-9._~!$&'()*+,;=:-]+)\]|({_PLAIN})*)"
_AUTHORITY = rf"(({_PLAIN}|:)*@)?{_HOST}(:[0-9]*)?"
_URI = (
    rf"[A-Za-z][A-Za-z0-9+.-]*:(//{_AUTHORITY}(/{_PATH}*)*|/({_PATH}+(/{_PATH}*)*)?|{_PATH}+(/{_PATH}*)*)?"
    rf"(\?({_PATH}|[/?])*)?(#({_PATH}|[/?])*)?"
)

TEXT_FORMATS = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}[Tt]{_TIME}",
    "duration": f"P({_DAYS}({_CLOCK})?|{_CLOCK}|[0-9]+W)",
    "email": rf"{_ATOM}(\.{_ATOM})*@({_LABEL}(\.{_LABEL})*|\[{_IPV4}\])",
    "hostname": rf"{_SHORT_LABEL}(\.{_SHORT_LABEL})*",
    "ipv4": _IPV4,
    "ipv6": _IPV6,
    "uri": _URI,
    "uuid": "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}",
}
