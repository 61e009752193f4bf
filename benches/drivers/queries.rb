# Ruby's gem sqlite3. ../measurements/runtimes.py has the protocol.
require "sqlite3"

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

path, row_count, select, update, *pragmas = ARGV
db, rows = SQLite3::Database.new(path), Integer(row_count)
pragmas.each { |pragma| db.execute(pragma) }
statements = { "select" => db.prepare(select), "commit" => db.prepare(update) }
$stdout.sync = true
$stdin.each_line do |line|
  workload, count = line.split
  statement, began = statements.fetch(workload), now
  Integer(count).times { statement.execute!(rand(rows) + 1) }
  puts now - began
end
