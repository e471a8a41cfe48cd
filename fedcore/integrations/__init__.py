"""Run code that was not written for FedCore.

`scripts` federates a training script or a trainer of Hugging Face, Lightning or Keras, and `flower`
runs a Flower app.
"""
