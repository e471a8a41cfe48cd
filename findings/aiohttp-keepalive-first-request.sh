#!/bin/sh
# aiohttp 3.14.5 (server), seen on 2026-12-31: keepalive_timeout also runs before a connection's first request. A client that connects ahead of time,
# as pools and browsers do, finds its connection closed without a response if it waits longer than that. Expected from the name: the timeout applies
# only between requests.
# Output seen: "at once: HTTP/1.1 200 OK" and "after the timeout: closed without a response"
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat > serve.py <<'PY'
import asyncio

from aiohttp import web


async def hello(request):
    return web.Response(text="hello")


async def main():
    app = web.Application()
    app.router.add_get("/", hello)
    runner = web.AppRunner(app, keepalive_timeout=1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()

    reader, writer = await asyncio.open_connection(*runner.addresses[0])
    writer.write(b"GET / HTTP/1.1\r\nHost: example\r\n\r\n")
    print("at once:", (await reader.readline()).decode().strip())
    writer.close()

    reader, writer = await asyncio.open_connection(*runner.addresses[0])
    response = await asyncio.wait_for(reader.read(), 30)
    print("after the timeout:", response.decode() or "closed without a response")
    writer.close()
    await runner.cleanup()


asyncio.run(main())
PY
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check aiohttp==3.14.5
environment/bin/python serve.py | tee seen
cat > expected <<'TEXT'
at once: HTTP/1.1 200 OK
after the timeout: closed without a response
TEXT
diff expected seen
