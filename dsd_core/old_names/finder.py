"""The import hook that serves the tables of old names."""

import sys
from collections.abc import Callable, Sequence
from functools import reduce, wraps
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any, TypeVar, cast

from dsd_core.old_names.members import KEYWORDS, MEMBERS
from dsd_core.old_names.modules import MODULES
from dsd_core.old_names.names import NAMES

Function = TypeVar("Function", bound=Callable[..., Any])

_WITH_OLD_NAMES = {name.rpartition(".")[0] for name in NAMES} | {name.partition(":")[0] for name in (*MEMBERS, *KEYWORDS)}


class OldNames(MetaPathFinder, Loader):
    """Imports moved modules by their old paths, and adds old names to current modules as they load."""

    @classmethod
    def install(cls) -> None:
        if not any(isinstance(finder, cls) for finder in sys.meta_path):
            sys.meta_path.insert(0, cls())  # first, or a folder that a checkout left behind would be taken for a package

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in MODULES:
            is_package = any(other.startswith(f"{name}.") for other in MODULES)
            return ModuleSpec(name, self, origin=MODULES[name], is_package=is_package)
        spec = PathFinder.find_spec(name, path) if name in _WITH_OLD_NAMES else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _AliasingLoader(name, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(MODULES[module.__name__])
        if module.__name__ in _WITH_OLD_NAMES or hasattr(module, "__path__"):
            # A stand-in, because an old name may mean something else in the module that absorbed this one.
            module.__doc__ = current.__doc__
            module.__class__ = _AliasingModule
        else:
            sys.modules[module.__name__] = current

    def get_code(self, name: str) -> CodeType | None:
        """Return the current module's code, for `python -m` with an old path."""
        spec = find_spec(MODULES[name])
        assert spec is not None
        assert isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(spec.name)


class _AliasingModule(ModuleType):
    """A module that forwards reads, writes and deletions of old names."""

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            current = import_module(MODULES[self.__name__]) if self.__name__ in MODULES else None
            names = vars(self) if current is None else getattr(current, "__all__", vars(current))
            return [each for each in (*names, *_old_names_in(self.__name__)) if not each.startswith("_")]
        if place := self._forwarded(name):
            return getattr(*place)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")

    def __setattr__(self, name: str, value: Any) -> None:
        if not isinstance(value, ModuleType) and (place := self._forwarded(name)):
            setattr(*place, value)
        else:
            super().__setattr__(name, value)

    def __delattr__(self, name: str) -> None:
        if name not in vars(self) and (place := self._forwarded(name)):
            delattr(*place)
        else:
            super().__delattr__(name)

    def _forwarded(self, name: str) -> tuple[ModuleType, str] | None:
        """Return the module and the name that `name` stands for, or None if it is this module's own."""
        module, _, new = NAMES.get(f"{self.__name__}.{name}", name).rpartition(":")
        module = module or MODULES.get(self.__name__, self.__name__)
        if name.startswith("__") or (module, new) == (self.__name__, name):
            return None
        return import_module(module), new


class _AliasingLoader(SourceFileLoader):
    """Loads a current module, then adds the old names of its contents."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        module.__class__ = _AliasingModule
        if "__all__" in vars(module):
            vars(module)["__all__"] = [*module.__all__, *_old_names_in(module.__name__)]
        prefix = f"{module.__name__}:"
        for key, renamed in KEYWORDS.items():
            if key.startswith(prefix):
                *classes, name = key.removeprefix(prefix).split(".")
                owner = reduce(getattr, classes, module)
                setattr(owner, name, old_keywords(**renamed)(getattr(owner, name)))
        for key, renamed in MEMBERS.items():
            if key.startswith(prefix):
                owner = getattr(module, key.removeprefix(prefix))
                for old, new in renamed.items():
                    setattr(owner, old, _member(owner, new))


def _old_names_in(module: str) -> list[str]:
    return [each.rpartition(".")[2] for each in NAMES if each.rpartition(".")[0] == module]


class _RetiredMember:
    """A member whose definition, at `module:name`, is imported on first use.

    A function of one argument becomes a read-only property, one of several a method, and anything else a class constant.
    """

    def __init__(self, path: str) -> None:
        self._module, _, self._name = path.partition(":")

    def __get__(self, instance: object, owner: type) -> Any:
        found = getattr(import_module(self._module), self._name)
        if not callable(found):
            return found
        return (property(found) if found.__code__.co_argcount == 1 else found).__get__(instance, owner)


def _member(owner: type, new: str) -> object:
    """Return the descriptor that serves an old member name of `owner`."""
    if ":" in new:
        return _RetiredMember(new)
    if hasattr(vars(owner).get(new), "__get__"):
        return vars(owner)[new]
    return property(attrgetter(new), lambda instance, value: setattr(instance, new, value))


def old_keywords(**today: str) -> Callable[[Function], Function]:
    """Decorate a function whose arguments were renamed: with `place="plan"`, `place=` is passed on as `plan=`."""

    def decorate(function: Function) -> Function:
        @wraps(function)
        def call(*arguments: Any, **keywords: Any) -> Any:
            renamed = {new: keywords.pop(old) for old, new in today.items() if old in keywords}
            return function(*arguments, **keywords, **renamed)

        return cast(Function, call)

    return decorate
