# Ruby's gem sqlite3. ../workers.py has the protocol.
require "socket"
require "sqlite3"

name, path, pragmas, claim, host, port = ARGV
db = SQLite3::Database.new(path)
db.execute_batch(pragmas)
mailer = TCPSocket.new(host, port)
loop do
  db.execute("BEGIN IMMEDIATE")
  job = db.execute(claim)[0][0]
  db.execute("COMMIT")
  mailer.write("#{name} #{job}\n")
  mailer.readline
end
