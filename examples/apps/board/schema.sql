PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS cards(
  id INTEGER PRIMARY KEY, -- the row id, which the feed names
  written_ms INTEGER NOT NULL,
  text TEXT NOT NULL,
  x INTEGER NOT NULL,
  y INTEGER NOT NULL,
  region TEXT NOT NULL, -- of the last edit
  sent_ms INTEGER NOT NULL -- the clock of that browser
);
CREATE TABLE IF NOT EXISTS visitors(
  id INTEGER PRIMARY KEY,
  written_ms INTEGER NOT NULL,
  region TEXT NOT NULL
);
