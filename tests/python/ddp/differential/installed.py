"""Tells the script generator which features the installed PyTorch and safetensors have.

The generator leaves out what they lack. PyTorch is not imported, because that is slow.
"""

import importlib.metadata
import importlib.util

_RELEASE = tuple(map(int, importlib.metadata.version("torch").split(".")[:2]))
HAS_SAFETENSORS = importlib.util.find_spec("safetensors") is not None
HAS_FSDP2 = _RELEASE >= (2, 12)  # with all the options that the scripts use
