// mattn/go-sqlite3 behind database/sql. ../workers.py has the protocol.
package main

import (
	"database/sql"
	"fmt"
	"log"
	"net"
	"os"

	_ "github.com/mattn/go-sqlite3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	name, path, pragmas, claim := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	db := must(sql.Open("sqlite3", path))
	db.SetMaxOpenConns(1) // The pragmas and a transaction belong to one connection.
	must(db.Exec(pragmas))
	mailer := must(net.Dial("tcp", net.JoinHostPort(os.Args[5], os.Args[6])))
	for {
		var job int
		must(db.Exec("BEGIN IMMEDIATE"))
		must(0, db.QueryRow(claim).Scan(&job))
		must(db.Exec("COMMIT"))
		must(fmt.Fprintln(mailer, name, job))
		must(mailer.Read(make([]byte, 1)))
	}
}
