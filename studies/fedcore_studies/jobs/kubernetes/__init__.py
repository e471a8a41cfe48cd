"""The sites and studies of a namespace, which a gateway serves."""
