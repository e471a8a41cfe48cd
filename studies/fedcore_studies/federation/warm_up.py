"""Work that the fork server of `warm_start` does once, by importing this module last."""

from fedcore.protocol.events import Event, parse_event
from fedcore.runs.summary import RunSummary
from fedcore.spec import field_schema

# These build their validators and schemas on first use.
RunSummary.model_rebuild()
for _event in Event.__subclasses__():
    _event.model_rebuild()
parse_event(b"{}")
field_schema.at(())
