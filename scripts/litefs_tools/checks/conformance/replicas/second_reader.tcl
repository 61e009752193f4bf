# testfixture second_reader.tcl TESTDIR FILE MODE DIRECTORY
#
# Runs one of SQLite's test files, and repeats its queries by a second connection to the test.db in
# DIRECTORY. That connection stays open as long as the test's own. Each answer is a line on stderr.

namespace eval second {
  lassign $::argv ::testdir script mode directory
  variable count 0

  proc position {database} {
    if {[catch {open $database-pos} file]} { return none }
    try { read $file } finally { close $file }
  }

  proc catch_up {} {
    variable directory
    set deadline [expr {[clock seconds] + 60}]
    while {[position test.db] ne [position $directory/test.db]} {
      if {[clock seconds] > $deadline} {
        puts stderr "query\tcatch up\tnot within 60 s"
        exit 2
      }
      after 1
    }
  }

  # Returns the statements of a script that only read, and whose answer is the same in each run.
  proc queries {sql} {
    set found {}
    set statement ""
    foreach part [split $sql ";"] {
      append statement $part ";"
      if {![db complete $statement]} continue
      if {[regexp -nocase {^\s*((select|with)\M.*\mfrom\M|pragma\s+integrity_check)} $statement]
          && ![regexp -nocase {\m(into|update|delete)\M|random|'now'|current_} $statement]} {
        lappend found $statement
      }
      set statement ""
    }
    return $found
  }

  # Runs after each call of the test's connection. Other nodes see nothing of an open transaction.
  proc called {call args} {
    variable directory
    variable count
    if {[lindex $call 1] ni {eval one onecolumn exists} || [info commands ::db] eq ""} return
    if {![sqlite3_get_autocommit db] || ![file exists test.db] || ![file size test.db]} return
    foreach query [queries [lindex $call 2]] {
      catch_up
      set failed [catch {
        if {[info commands ::second_db] eq ""} { sqlite_orig ::second_db $directory/test.db }
        uplevel 1 [list ::second_db eval $query]
      } rows]
      set answer [expr {$failed ? "error $rows" : "[llength $rows] values [md5 $rows]"}]
      set case "[incr count] [string range [string trim $query] 0 99]"
      puts stderr "query\t[regsub -all {\s+} $case { }]\t[regsub -all {\s+} $answer { }]"
    }
  }

  proc closed {args} { catch {::second_db close} }

  proc opened {call code args} {
    if {$code || [lindex $call 1] ne "db" || [file tail [lindex $call 2]] ne "test.db"} return
    trace add execution ::db leave second::called
    trace add command ::db delete second::closed
  }
}

# The tests move SQLite's lock bytes to keep their files small. Real programs do not.
proc sqlite3_test_control_pending_byte {offset} {}
if {$second::mode eq "wal"} { set G(perm:presql) {PRAGMA journal_mode=WAL} }
expr {srand(1)}
set argv0 $second::script
set argv {--testdir=}
source $testdir/tester.tcl
trace add execution sqlite3 leave second::opened
reset_db
source $second::script
