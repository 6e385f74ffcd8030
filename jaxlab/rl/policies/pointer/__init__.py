"""The pointer policy (`PointerPolicy`): a small network, trained from scratch."""
