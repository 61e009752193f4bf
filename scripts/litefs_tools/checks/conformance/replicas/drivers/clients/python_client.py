"""Python's sqlite3. ../client.py has the protocol."""

import sqlite3
import sys

PARAMETERS = {"readonly": "mode=ro", "nolock": "nolock=1"}

db = sqlite3.connect(":memory:")
for line in sys.stdin:
    verb, text = line.strip().split(" ", 1)
    value = ""
    try:
        if verb == "default":
            db = sqlite3.connect(text)
        elif verb in PARAMETERS:
            db = sqlite3.connect(f"file:{text}?{PARAMETERS[verb]}", uri=True)
        elif verb == "query":
            value = db.execute(text).fetchall()[0][0]
        elif verb == "execute":
            with db:
                db.execute(text)
        else:
            db.close()
        answer = f"ok {value}"
    except sqlite3.Error as error:
        answer = f"error {error}"
    print(answer.replace("\n", " "), flush=True)
