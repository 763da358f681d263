"""The entry point of the agent, the process that replaces torchrun on one machine.

`weightmesh run --ddp` starts it as `python -m weightmesh.ddp PLAN COMMAND...`. PLAN is a JSON list
with the user's options, such as --nproc-per-node. COMMAND starts one rank of the training script.
The agent runs all ranks of this machine, and its exit code says how they have ended.
"""

import json
import sys

from ..launcher.arguments.ddp_plan import Plan
from ..launcher.host.exit_codes import exit_code_of
from .agent.agent import Agent

# exit_code_of prints the launcher's errors as messages, and turns them into exit codes.
sys.exit(exit_code_of(lambda: Agent(Plan(*json.loads(sys.argv[1])), sys.argv[2:]).run()))
