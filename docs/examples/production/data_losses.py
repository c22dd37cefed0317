import sys

import coordq

with coordq.connect() as client:
    losses = [loss for loss in client.fleet.data_losses() if loss.is_recent]

for loss in losses:
    print(loss)
print(f"{len(losses)} reports in the last day")
sys.exit(any(loss.certain for loss in losses))
