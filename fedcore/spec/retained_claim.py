"""The label and the annotation that the operator puts on the claim of a checkpoint volume.

With them, its run directory can be found and read after the job has been deleted.
"""

UID_LABEL = "fedcore.dev/checkpoint-of"
"""Label with the uid of the job."""
READER_ANNOTATION = "fedcore.dev/reader"
"""Annotation in JSON: the coordinator's ``image``, and as ``pod`` the `READER_FIELDS` of its
pod."""
READER_FIELDS = (
    "affinity",
    "imagePullSecrets",
    "nodeSelector",
    "runtimeClassName",
    "schedulerName",
    "securityContext",
    "tolerations",
)
"""Fields of the coordinator's pod that a reader of the volume needs for scheduling, image pulls and
file access."""
