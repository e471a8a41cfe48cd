"""Copy the model that a run starts from into its directory, from a bucket or an earlier job.

`fetch` makes the copy. If the model is on the volume of an earlier job, the coordinator never
mounts that volume: a pod runs `sender`, which sends the file to `receiver`.

An earlier job's withheld values (`fedcore.runs.agreed_values`) take the same way as its model.
"""
