PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS cards(
  id INTEGER PRIMARY KEY, -- the row id, which the feed names
  state BLOB NOT NULL, -- a Yjs document with all edits; the next four columns are read from it
  text TEXT NOT NULL,
  x INTEGER NOT NULL,
  y INTEGER NOT NULL,
  removed INTEGER NOT NULL, -- the row stays, so a late edit cannot bring the card back
  region TEXT NOT NULL, -- of the last edit
  sent_ms INTEGER NOT NULL -- the clock of that browser
);
CREATE TABLE IF NOT EXISTS visitors(
  id INTEGER PRIMARY KEY,
  written_ms INTEGER NOT NULL,
  region TEXT NOT NULL
);
