// mattn/go-sqlite3 behind database/sql. ../client.py has the protocol.
package main

import (
	"bufio"
	"database/sql"
	"fmt"
	"os"
	"strings"

	_ "github.com/mattn/go-sqlite3"
)

var names = map[string]string{
	"default":  "%s",
	"readonly": "file:%s?mode=ro",
	"nolock":   "file:%s?nolock=1",
}

func main() {
	var db *sql.DB
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		verb, text, _ := strings.Cut(lines.Text(), " ")
		var value string
		var err error
		switch verb {
		case "query":
			err = db.QueryRow(text).Scan(&value)
		case "execute":
			_, err = db.Exec(text)
		case "close":
			err = db.Close()
		default:
			if db, err = sql.Open("sqlite3", fmt.Sprintf(names[verb], text)); err == nil {
				err = db.Ping()
			}
		}
		answer := "ok " + value
		if err != nil {
			answer = "error " + err.Error()
		}
		fmt.Println(strings.ReplaceAll(answer, "\n", " "))
	}
}
