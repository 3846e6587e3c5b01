"""Owner-only files and directories. Permissions are written in SDDL, the text form of security descriptors."""

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, sizeof, wintypes
from dataclasses import dataclass
from functools import cache
from pathlib import Path

assert sys.platform == "win32"

import msvcrt  # noqa: E402

from dsd_core.system.windows.kernel import Handle, kernel32, require  # noqa: E402

advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
kernel32.CreateFileW.restype = Handle

CREATE_NEW, FILE_ATTRIBUTE_NORMAL, GENERIC_WRITE = 1, 0x80, 0x4000_0000
CURRENT_PROCESS, INVALID_HANDLE = Handle(-1), Handle(-1)
OWNER_INFORMATION, DACL_INFORMATION, PROTECTED_DACL_INFORMATION = 1, 4, 0x8000_0000
SDDL_REVISION = 1
TOKEN_QUERY, TOKEN_USER = 8, 1

TRUSTED = ("SY", "BA", "OW")
"""The system and the administrators, who can take any file as root can, and the alias for a file's owner."""
EVERYONE = "WD"


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", wintypes.DWORD), ("descriptor", Handle), ("inherit_handle", wintypes.BOOL))


@dataclass(frozen=True)
class Exposure:
    has_foreign_owner: bool
    is_open_to_others: bool


def create_file(path: str) -> int:
    """Create a file that is private from its first moment, and return a descriptor for writing."""
    with _private(inheritable=False) as attributes:
        handle = kernel32.CreateFileW(path, GENERIC_WRITE, 0, byref(attributes), CREATE_NEW, FILE_ATTRIBUTE_NORMAL, None)
        require(handle.value != INVALID_HANDLE.value)
    return msvcrt.open_osfhandle(handle.value, os.O_WRONLY | os.O_NOINHERIT)


def create_directory(path: Path) -> None:
    """Create a directory whose files are private too. Raises FileExistsError like `os.mkdir`."""
    with _private(inheritable=True) as attributes:
        require(kernel32.CreateDirectoryW(str(path), byref(attributes)))


def restrict(path: Path) -> None:
    """Remove other users' access to a file."""
    with _private(inheritable=False) as attributes:
        information = wintypes.DWORD(DACL_INFORMATION | PROTECTED_DACL_INFORMATION)
        require(advapi32.SetFileSecurityW(str(path), information, attributes.descriptor))


def exposure_of(path: Path) -> Exposure:
    """Return who else has access to a file. On file systems without ACLs, such as exFAT, it is open to everyone."""
    size, information = wintypes.DWORD(), OWNER_INFORMATION | DACL_INFORMATION
    advapi32.GetFileSecurityW(str(path), information, None, 0, byref(size))
    descriptor = ctypes.create_string_buffer(size.value)
    require(advapi32.GetFileSecurityW(str(path), information, descriptor, size, byref(size)))
    owner, _, dacl = _to_sddl(descriptor, information).removeprefix("O:").partition("D:")
    # An entry is (type;flags;rights;;;account), and the types that allow access are A, OA, XA and ZA.
    allowed = re.findall(r"\([OXZ]?A;(?:[^;]*;){4}([^;)]+)", dacl) if "(" in dacl else [EVERYONE]
    ours = {_user(), *TRUSTED}
    return Exposure(has_foreign_owner=owner not in {*ours, EVERYONE, ""}, is_open_to_others=not ours.issuperset(allowed))


@contextmanager
def _private(*, inheritable: bool) -> Iterator[_SecurityAttributes]:
    """Yield attributes that give full access to this user, the system and the administrators, and inherit nothing."""
    flags = "OICI" if inheritable else ""
    with _from_sddl("D:P" + "".join(f"(A;{flags};FA;;;{account})" for account in (_user(), "SY", "BA"))) as descriptor:
        yield _SecurityAttributes(sizeof(_SecurityAttributes), descriptor, False)


@cache
def _user() -> str:
    """Return this user's SID as SDDL writes it, which is an alias for built-in accounts."""
    token, size, sid = Handle(), wintypes.DWORD(), wintypes.LPWSTR()
    user = (Handle * 32)()  # a pointer to the SID, and space for the SID itself
    require(advapi32.OpenProcessToken(CURRENT_PROCESS, TOKEN_QUERY, byref(token)))
    try:
        require(advapi32.GetTokenInformation(token, TOKEN_USER, user, sizeof(user), byref(size)))
    finally:
        kernel32.CloseHandle(token)
    require(advapi32.ConvertSidToStringSidW(user[0], byref(sid)))
    with _from_sddl(f"O:{_take_text(sid)}") as descriptor:
        return _to_sddl(descriptor, OWNER_INFORMATION).removeprefix("O:")


@contextmanager
def _from_sddl(sddl: str) -> Iterator[Handle]:
    descriptor = Handle()
    require(advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW(sddl, SDDL_REVISION, byref(descriptor), None))
    try:
        yield descriptor
    finally:
        kernel32.LocalFree(descriptor)


def _to_sddl(descriptor: object, information: int) -> str:
    sddl, convert = wintypes.LPWSTR(), advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
    require(convert(descriptor, SDDL_REVISION, information, byref(sddl), None))
    return _take_text(sddl)


def _take_text(pointer: wintypes.LPWSTR) -> str:
    """Return a string that Windows has allocated, and free it."""
    text = pointer.value or ""
    kernel32.LocalFree(pointer)
    return text
