"""Python's sqlite3. ../measurements/runtimes.py has the protocol."""

import sqlite3
import sys
import time
from random import random

path, row_count, select, update, *pragmas = sys.argv[1:]
db, rows = sqlite3.connect(path, isolation_level=None), int(row_count)
for pragma in pragmas:
    db.execute(pragma).fetchall()
for line in sys.stdin:
    workload, count = line.split()
    sql, began = select if workload == "select" else update, time.perf_counter()
    for _ in range(int(count)):
        db.execute(sql, (int(random() * rows) + 1,)).fetchall()
    print(time.perf_counter() - began, flush=True)
