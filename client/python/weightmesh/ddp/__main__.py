"""The agent's entry. The launcher gives the Plan as JSON, and then the command."""

import json
import sys

from ..launcher.main import exit_code_of
from .agent import Agent
from .plan import Plan

sys.exit(exit_code_of(lambda: Agent(Plan(*json.loads(sys.argv[1])), sys.argv[2:]).run()))
