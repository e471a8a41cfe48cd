# The configuration of a MONAI bundle. train.py takes the network and all processing from here too,
# so an exported model sees its images exactly as it did in validation.

# Adapt these to your data. They must be the same at all sites.
classes: [liver, tumor]            # the names of the labels 1, 2, ...; 0 is the background
image_channels: 1                  # the length of a volume's fourth axis, if it has one
spacing: [2.0, 2.0, 2.0]           # in mm; volumes are resampled to it
patch_size: [16, 16, 16]           # in voxels; for real scans, try [96, 96, 96]
intensity:                         # for CT, see README.md
  _target_: NormalizeIntensityd
  keys: image
  channel_wise: true
network:
  _target_: UNet
  spatial_dims: 3
  in_channels: "@image_channels"
  out_channels: $len(@classes) + 1
  channels: [16, 32]               # for real scans, try [16, 32, 64, 128, 256]
  strides: [2]                     # and [2, 2, 2, 2]
  num_res_units: 1
  norm: null                       # and instance

# Without a name, MONAI would choose among the readers that a site happens to have installed.
reader: NibabelReader
geometry:
  _target_: Compose
  transforms:
    - {_target_: Orientationd, keys: image, axcodes: RAS, labels: null}
    - {_target_: Spacingd, keys: image, pixdim: "@spacing", mode: bilinear}
preprocessing:
  _target_: Compose
  transforms:
    - {_target_: LoadImaged, keys: image, reader: "@reader", ensure_channel_first: true}
    - "@intensity"
    - "@geometry"
inferer: {_target_: SlidingWindowInferer, roi_size: "@patch_size", sw_batch_size: 4}
# Choose each voxel's class, and go back to the voxels of the original file. Invert only the
# geometry, because MONAI would also undo the normalization, and turn the labels into intensities.
postprocessing:
  _target_: Compose
  transforms:
    - {_target_: AsDiscreted, keys: pred, argmax: true}
    - {_target_: Invertd, keys: pred, orig_keys: image, transform: "@geometry"}

# The rest is for predictions with the exported bundle.
bundle_root: .
images: []
output_dir: predictions
device: $'cuda' if torch.cuda.is_available() else 'cpu'
saver:
  _target_: SaveImaged
  keys: pred
  output_dir: "@output_dir"
  output_postfix: ""
  output_dtype: uint8
  separate_folder: false
  resample: false
evaluator:
  _target_: SupervisedEvaluator
  device: "@device"
  network: $@network.to(@device)
  inferer: "@inferer"
  postprocessing: {_target_: Compose, transforms: ["@postprocessing", "@saver"]}
  val_data_loader:
    _target_: DataLoader
    dataset:
      _target_: Dataset
      data: "$[{'image': path} for path in @images]"
      transform: "@preprocessing"
run:
  - $@network.load_state_dict(torch.load(@bundle_root + '/models/model.pt'))
  - $@evaluator.run()
