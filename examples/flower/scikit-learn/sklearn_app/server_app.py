import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

app = ServerApp()


@app.main()
def main(grid, context):
    arrays = ArrayRecord([np.zeros((10, 64)), np.zeros(10)])
    result = FedAvg().start(
        grid=grid, initial_arrays=arrays, num_rounds=context.run_config["num-server-rounds"]
    )
    np.savez("final_model.npz", *result.arrays.to_numpy_ndarrays())
