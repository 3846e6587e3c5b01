"""The process of `dsd-node doctor`: that command, with the doctor as the `obj` of its context."""

import json
import os
import sys

from dsd_core.cli import command
from dsd_launcher.doctor.command import examine_node
from dsd_node.__main__ import PROGRAM, cli
from dsd_node.commands.doctor_process import ARGUMENTS_VARIABLE

if __name__ == "__main__":
    sys.argv[1:] = ["doctor", *json.loads(os.environ.pop(ARGUMENTS_VARIABLE))]
    cli.context_settings["obj"] = examine_node
    command.main(cli, PROGRAM)
