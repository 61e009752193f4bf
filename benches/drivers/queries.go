// mattn/go-sqlite3 behind database/sql. ../measurements/runtimes.py has the protocol.
package main

import (
	"database/sql"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"time"

	_ "github.com/mattn/go-sqlite3"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	db, rows := must(sql.Open("sqlite3", os.Args[1])), must(strconv.Atoi(os.Args[2]))
	db.SetMaxOpenConns(1) // A pragma holds for one connection.
	for _, pragma := range os.Args[5:] {
		must(db.Exec(pragma))
	}
	query, update := must(db.Prepare(os.Args[3])), must(db.Prepare(os.Args[4]))
	rand.Seed(time.Now().UnixNano())
	for {
		var workload, body string
		var count int
		if _, err := fmt.Scanln(&workload, &count); err != nil {
			return
		}
		began := time.Now()
		for ; count > 0; count-- {
			if id := rand.Intn(rows) + 1; workload == "commit" {
				must(update.Exec(id))
			} else if err := query.QueryRow(id).Scan(&body); err != nil {
				panic(err)
			}
		}
		fmt.Println(time.Since(began).Seconds())
	}
}
