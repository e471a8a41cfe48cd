"""What the sites of the PyTorch recipes have in common."""

import torch


class TorchSite:
    """A site whose ``model`` is a module, and whose recipe saves it as model.pt."""

    tolerance = 1e-6

    def weights(self):
        return {name: tensor.numpy().copy() for name, tensor in self.model.state_dict().items()}

    def load(self, weights):
        self.model.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})

    def load_saved(self):
        self.model.load_state_dict(torch.load(self.output / "model.pt"))
