"""The gate through which everything leaves a site. docs/explanation/disclosure.md says what it
guarantees, and what it cannot.

- `gate`: admits each request of the coordinator, and clears each message of the worker; start here.
  It extends `fedcore.worker.gate`, and sends only the fields in `fedcore.worker.allowlist`
- `request_record`: counts the requests against the approval, and stores the latest answers
- `audit`: the audit log
- `hub_watcher`: what ``fedcore site run`` itself tells a hub
- `download`: how a worker asks for the final model after the end of a job
- `worker_parts`: what ``fedcore worker`` passes to the worker of a site

Only `hub_watcher`, `download` and `fedcore.worker.session`, which passes each message through the
gate, may import the transport.
"""
