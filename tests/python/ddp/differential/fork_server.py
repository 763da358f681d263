"""Imports PyTorch once, and forks a process for each script, so that tests start quickly.

Usage: python fork_server.py DESCRIPTOR_OF_A_LISTENING_SOCKET [MODULE]...

A test runs stub.py in place of `python`. The stub sends its arguments, environment and standard
streams here, and a fork runs the script with them. The stub then passes on signals, and gets the
exit code back. A fork is killed when its stub ends. The server ends when its standard input closes.
"""

import atexit
import contextlib
import faulthandler
import gc
import importlib
import marshal
import os
import pathlib
import select
import signal
import socket
import sys
import threading
import traceback
import types

PRELOADED = (
    "numpy",
    "torch",
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.checkpoint.format_utils",
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.optim",
    "torch.utils.serialization",
    "safetensors.torch",
)
POLL_SECONDS = 0.02
REQUEST_BYTES_MAX = 1 << 18


def imitate_stub(request, streams):
    """Gives this fork the stub's arguments, streams, folder and environment."""
    sys.argv, folder, environment = marshal.loads(request)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    paths = environment["PYTHONPATH"].split(os.pathsep)
    sys.path[:1] = os.path.dirname(sys.argv[0]), *paths
    # A server that was started in the background has inherited SIG_IGN.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    faulthandler.enable()


def run_script():
    """Returns the exit code, and treats an exception as the interpreter does."""
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    script.__file__ = path = sys.argv[0]
    try:
        if "WEIGHTMESH_DDP_FOLDER" in os.environ:  # a new interpreter does this in sitecustomize.py
            importlib.import_module("weightmesh.ddp.hooks.install").install()
        exec(compile(pathlib.Path(path).read_text(), path, "exec"), vars(script))
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            return error.code or 0
        print(error.code, file=sys.stderr)
        return 1
    except BaseException as error:
        sys.last_type, sys.last_value, sys.last_traceback = sys.exc_info()
        sys.last_exc = error
        sys.excepthook(*sys.exc_info())
        return 1
    return 0


def live_as_fork(request, streams):
    """Runs the script, and ends like an interpreter but without the slow teardown of modules."""
    code = 1
    try:
        imitate_stub(request, streams)
        code = run_script()
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(code)


class Server:
    def __init__(self, listener):
        self._listener = listener
        self._pids = {}  # by the connection of the stub

    def serve(self):
        while True:
            sources = [sys.stdin, self._listener, *self._pids]
            ready = select.select(sources, [], [], POLL_SECONDS)[0]
            if sys.stdin in ready:
                break
            for source in ready:
                if source is self._listener:
                    self._fork(source.accept()[0])
                else:
                    self._forward_signal(source)
            self._report_exits()
        for pid in self._pids.values():
            os.kill(pid, signal.SIGKILL)

    def _fork(self, stub):
        request, streams, _, _ = socket.recv_fds(stub, REQUEST_BYTES_MAX, 3)
        self._pids[stub] = os.fork()
        if self._pids[stub] == 0:
            for each in [self._listener, *self._pids]:
                each.close()
            live_as_fork(request, streams)
        for stream in streams:
            os.close(stream)

    def _forward_signal(self, stub):
        """A byte from the stub is a signal's number. The end of the stream means that it died."""
        if number := stub.recv(1):
            os.kill(self._pids[stub], number[0])
        else:
            os.kill(self._pids[stub], signal.SIGKILL)
            os.waitpid(self._pids.pop(stub), 0)
            stub.close()

    def _report_exits(self):
        for stub, pid in list(self._pids.items()):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if has_ended:
                del self._pids[stub]
                with stub, contextlib.suppress(ConnectionError):
                    stub.send(b"%d" % os.waitstatus_to_exitcode(status))


def main():
    gc.disable()
    for name in (*PRELOADED, *sys.argv[2:]):
        with contextlib.suppress(ImportError):  # Older releases lack some of them.
            importlib.import_module(name)
    gc.freeze()  # Otherwise a collection in a fork would copy most of the memory.
    gc.enable()
    print("ready", flush=True)
    Server(socket.socket(fileno=int(sys.argv[1]))).serve()
    os._exit(0)


if __name__ == "__main__":
    main()
