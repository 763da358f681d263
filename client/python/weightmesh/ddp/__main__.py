"""The entry point of the agent, which replaces torchrun on one machine under `--ddp`.

The launcher passes the user's options as a Plan in JSON, followed by the script's command line.
"""

import json
import sys

from ..launcher.main import exit_code_of
from .agent import Agent
from .plan import Plan

sys.exit(exit_code_of(lambda: Agent(Plan(*json.loads(sys.argv[1])), sys.argv[2:]).run()))
