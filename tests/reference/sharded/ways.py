"""A small language model, sharded if the script has two processes, in each way of training it.

Its embedding is tied to its head. No dimension divides evenly, and one shard is empty.
"""

_MODEL = """
import os, sys
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.utils.data import DataLoader, DistributedSampler
import fedcore

site, epochs = int(sys.argv[1]), int(sys.argv[2])
processes, rank = int(os.environ.get("WORLD_SIZE", 1)), int(os.environ.get("RANK", 0))
is_sharded = processes > 1
batch_size = 4 // processes
texts = torch.randint(7, (39, 6), generator=torch.Generator().manual_seed(site))
rows = [{"inputs": text[:-1], "labels": text[1:]} for text in texts]
training, validation = rows[:32], rows[32:]
share = "trainable" if ADAPTERS else None

class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH).requires_grad_(not ADAPTERS)
        self.down, self.up = nn.Linear(WIDTH, 4, bias=False), nn.Linear(4, WIDTH, bias=False)
        self.gain = nn.Parameter(torch.ones(1))

    def forward(self, hidden):
        return hidden + self.gain * torch.tanh(self.linear(hidden) + self.up(self.down(hidden)))

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.tokens = nn.Embedding(7, WIDTH).requires_grad_(not ADAPTERS)
        self.tokens.weight.data /= WIDTH
        self.blocks = nn.Sequential(Block(), Block())
        self.head = nn.Linear(WIDTH, 7, bias=False)
        self.head.weight = self.tokens.weight
        self.register_buffer("temperature", torch.tensor(2.0))

    def forward(self, inputs, labels):
        logits = self.head(self.blocks(self.tokens(inputs))) / self.temperature
        return {"loss": nn.functional.cross_entropy(logits.transpose(1, 2), labels)}

def shard(net, **options):
    for block in net.blocks:
        # One kind of tensor is divided by columns.
        by_columns = lambda parameter: Shard(1) if parameter.shape == (WIDTH, 4) else None
        fully_shard(block, shard_placement_fn=by_columns, **options)
    fully_shard(net, **options)

def create_optimizer(net):
    assert all(isinstance(p, DTensor) == is_sharded for p in net.parameters())
    return torch.optim.AdamW([p for p in net.parameters() if p.requires_grad], 0.02, eps=1e-3)

def load(rows):
    sampler = DistributedSampler(rows, processes, rank, shuffle=False) if is_sharded else None
    return DataLoader(rows, batch_size, sampler=sampler)
"""
_WAYS = {
    "script": """
net = Net()
if is_sharded:
    torch.distributed.init_process_group("gloo")
    shard(net)
optimizer, loader = create_optimizer(net), load(training)

def evaluate():
    batch = torch.utils.data.default_collate(validation)
    return {"samples": len(validation), "loss": net(**batch)["loss"]}

for epoch in fedcore.epochs(epochs, net, optimizer, loader, evaluate=evaluate, share=share):
    for batch in fedcore.batches(loader):
        optimizer.zero_grad()
        net(**batch)["loss"].backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.05)
        optimizer.step()
    with torch.no_grad():
        evaluate()  # this leaves the outermost parameters gathered

from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
state = get_model_state_dict(net, options=StateDictOptions(full_state_dict=True))
if rank == 0:
    torch.save(state, f"model-{site}.pt")
""",
    "transformers": """
from accelerate.state import AcceleratorState, DistributedType
from transformers import Trainer, TrainingArguments

def start_with_fsdp(state, *args, start=AcceleratorState.__init__, **kwargs):
    start(state, *args, **kwargs)
    if kwargs.get("fsdp_plugin") is not None:
        state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, kwargs["fsdp_plugin"]

options = {}
if is_sharded:
    AcceleratorState.__init__ = start_with_fsdp  # without GPUs, it would use DDP
    options = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": "Block"}}
arguments = TrainingArguments(
    "output", use_cpu=True, per_device_train_batch_size=batch_size, per_device_eval_batch_size=4, learning_rate=0.02,
    adam_epsilon=1e-3, max_grad_norm=0.05, train_sampling_strategy="sequential", save_strategy="no", disable_tqdm=True, **options,
)
net = Net()
net.get_input_embeddings, net.get_output_embeddings = lambda: net.tokens, lambda: net.head
trainer = Trainer(net, arguments, train_dataset=training, eval_dataset=validation)
fedcore.federate(trainer, share=share).train()
assert all(isinstance(p, DTensor) == is_sharded for p in net.state_dict(keep_vars=True).values() if p.ndim)
""",  # noqa: E501
    "lightning": """
import lightning
from lightning.pytorch.strategies import ModelParallelStrategy

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()

    def configure_model(self):
        if is_sharded:
            shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, _index):
        return self.net(**batch)["loss"]

    def validation_step(self, batch, _index):
        self.log("val_loss", self.net(**batch)["loss"])

    def configure_optimizers(self):
        return create_optimizer(self.net)

strategy = "auto"
if is_sharded:
    strategy = ModelParallelStrategy(data_parallel_size=processes, tensor_parallel_size=1)
trainer = lightning.Trainer(
    accelerator="cpu", devices=processes, strategy=strategy, max_epochs=epochs, gradient_clip_val=0.05, num_sanity_val_steps=0,
    logger=False, enable_progress_bar=False, enable_model_summary=False,
)
fedcore.federate(trainer, share=share).fit(Model(), load(training), load(validation))
""",  # noqa: E501
}


def script_text(way, *, adapters=False, width=101):
    """Return the code. With ``adapters``, only low-rank layers train, on a frozen base."""
    return f"ADAPTERS, WIDTH = {adapters}, {width}\n{_MODEL}{_WAYS[way]}"
