"""Run code that was not written for FedCore.

`scripts` federates a training script or a trainer of Hugging Face, Lightning or Keras, and `flower`
runs a Flower app. `known_faults` lists the settings of such libraries that deserve a warning.
"""
