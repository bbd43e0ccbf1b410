"""Writes to a disk past all caches, each time another number, and reads the last one back.

Whoever makes the file "ask" gets one line in the file "answer": how much was written, the longest time in seconds that one
write took since the last question, and what went wrong.
"""

import mmap
import os
import sys
import time

BLOCK = 4096
PLACES = 64
REST_S = float(sys.argv[2])

disk = os.open(sys.argv[1], os.O_RDWR | os.O_DIRECT | os.O_DSYNC)
block = mmap.mmap(-1, BLOCK)
number, longest, problems = 0, 0.0, []
while True:
    began = time.monotonic()
    number += 1
    place = number % PLACES * BLOCK
    try:
        block[:8] = number.to_bytes(8, "little")
        os.pwritev(disk, [block], place)
        block[:8] = bytes(8)
        os.preadv(disk, [block], place)
        found = int.from_bytes(block[:8], "little")
        if found != number:
            problems.append(f"{number} was written and {found} is there")
    except OSError as error:
        problems.append(f"{number}: {error}")
        time.sleep(0.1)
    longest = max(longest, time.monotonic() - began)
    if os.path.exists("ask"):
        with open("new", "w") as answer:
            answer.write(f"{number} {longest:.2f} {'; '.join(problems[:3])}\n")
        os.rename("new", "answer")
        os.remove("ask")
        longest = 0.0
    if REST_S:
        time.sleep(REST_S)
