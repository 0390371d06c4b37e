"""The stores and file formats behind `holdfast.Blob`."""
