"""Jobs at a hub on this machine. Read `backend` first; `add_job` puts a job into the queue.

All of this goes through the hub's directory. The server is `fedcore_studies.federation.hub`.
"""
