"""The HTTP server of the coordinator, hub, gateway and console: aiohttp, with one set of limits.

aiohttp parses and routes requests. This package adds what a server needs when it faces clients that
it does not trust:

- `server` accepts connections up to a cap, and logs and counts refusals;
- `connection` limits how long a client may take, and how much it may send before it has
  authenticated;
- `budget` charges connections and memory to a client or an address;
- `bodies` reads and writes bodies at a minimum rate;
- `limits` has the numbers.

A route is an ordinary aiohttp handler. It calls `ClientConnection.authenticate` when it has seen a
valid credential, reads bodies with `RequestBody`, and raises `HttpError` to refuse a request.
"""
