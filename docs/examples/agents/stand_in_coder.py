import sys
import time
from pathlib import Path

prompt = sys.stdin.read()
print(f"Working on: {prompt}", flush=True)
if "forever" in prompt:
    time.sleep(3600)
for name in ("app.py", "test_app.py"):
    Path(name).write_text("# fixed\n")
print("Edited 2 files.")
