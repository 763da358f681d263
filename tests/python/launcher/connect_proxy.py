"""An HTTP CONNECT proxy for tests, on port 3128.

It prints each target. Only this proxy can resolve the host name `first.test`.

Usage: connect_proxy.py USER:PASSWORD ADDRESS_OF_FIRST        it allows only port 7473
"""

import asyncio
import base64
import contextlib
import sys


async def copy(reader, writer):
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


async def serve(reader, writer):
    with contextlib.suppress(OSError, EOFError), contextlib.closing(writer):
        head = await reader.readuntil(b"\r\n\r\n")
        host, port = head.split()[1].decode().split(":")
        print(host, flush=True)
        if b"Basic %s\r\n" % base64.b64encode(sys.argv[1].encode()) not in head:
            writer.write(b"HTTP/1.1 407 Who\r\n\r\n")
        elif port != "7473":
            writer.write(b"HTTP/1.1 403 No\r\n\r\n")
        else:
            far = await asyncio.open_connection(host.replace("first.test", sys.argv[2]), port)
            writer.write(b"HTTP/1.1 200 Connected\r\nVia: test\r\n\r\n")
            await asyncio.gather(copy(reader, far[1]), copy(far[0], writer))


async def main():
    server = await asyncio.start_server(serve, "0.0.0.0", 3128)
    print("listens", file=sys.stderr, flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
