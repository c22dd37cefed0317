import sys
import time

prompt = sys.stdin.read()
print(f"Working on: {prompt}", flush=True)
if "forever" in prompt:
    time.sleep(3600)
print("Edited 2 files.")
