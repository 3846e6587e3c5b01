"""The options that change a model for a whole swarm, shared by `dsd up`, `dsd use` and `dsd-node start`."""

from pathlib import Path

from click import Option

from dsd_core.errors import UsageError

MAX_YARN_FACTOR = 64
CHAT_TEMPLATE = Option(["--chat-template"], metavar="FILE|off", help="Jinja chat template for the model, on all machines.")
YARN = Option(["--yarn"], metavar="FACTOR|off", help="Lengthen the model's context by this factor, on all machines.")


def name_with_options(model: str | None, chat_template: str | None, yarn: str | None) -> str | None:
    """Return a model's name with the given options as its settings, and store the template. Raises UsageError or StorageFull.

    An empty value is `off`, as for other saved options.
    """
    if chat_template is None and yarn is None:
        return model
    from dsd_core.model_settings import OFF, ModelSettings, split_name, store_template

    if not model:
        raise UsageError("--chat-template and --yarn belong to a model", "name it too, or pass them to the founder's `dsd use`")
    factor, template = ("" if value is None else value or OFF for value in (yarn, chat_template))
    parsed = ModelSettings.parse(f"+yarn={factor}").yarn
    if factor not in ("", OFF) and not (parsed == factor and float(factor) <= MAX_YARN_FACTOR):
        raise UsageError(f"--yarn is {factor[:40]!r}", f"write a factor from 1 to {MAX_YARN_FACTOR}, such as 4, or `off`")
    if template not in ("", OFF):
        from dsd_engine.chat.given_template import read_template_file

        template = store_template(read_template_file(Path(template)))
    name, earlier = split_name(model)
    return f"{name}{ModelSettings(factor, template).over(earlier)}"
