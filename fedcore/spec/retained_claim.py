"""What the operator writes on a checkpoint volume's claim, so that its run directory can be found
and read once the job is deleted.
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
