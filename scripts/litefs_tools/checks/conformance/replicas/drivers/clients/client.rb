# Ruby's gem sqlite3. ../client.py has the protocol.
require "sqlite3"
include SQLite3::Constants

$stdout.sync = true
db = nil
$stdin.each_line(chomp: true) do |line|
  verb, text = line.split(" ", 2)
  case verb
  when "default" then db = SQLite3::Database.new(text)
  when "readonly" then db = SQLite3::Database.new(text, readonly: true)
  when "nolock"
    db = SQLite3::Database.new("file:#{text}?nolock=1", flags: Open::READWRITE | Open::URI)
  when "query" then value = db.execute(text)[0][0]
  when "execute" then db.execute(text)
  when "close" then db.close
  end
  puts "ok #{value}".tr("\n", " ")
rescue => error
  puts "error #{error}".tr("\n", " ")
end
