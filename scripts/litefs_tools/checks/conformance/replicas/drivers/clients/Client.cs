// Mono's ADO.NET driver. ../client.py has the protocol.
using System;
using Mono.Data.Sqlite;

class Client {
    static SqliteConnection db;

    static object Serve(string verb, string text) {
        if (verb == "query" || verb == "execute") {
            using (var command = new SqliteCommand(text, db)) return command.ExecuteScalar();
        }
        if (verb == "close") {
            db.Close();
        } else {
            var options = verb == "readonly" ? ";Read Only=True" : "";
            db = new SqliteConnection("Data Source=" + text + options);
            db.Open();
        }
        return "";
    }

    static void Main() {
        for (string line; (line = Console.ReadLine()) != null; ) {
            var request = line.Split(new[] { ' ' }, 2);
            string answer;
            try {
                answer = "ok " + Serve(request[0], request[1]);
            } catch (Exception error) {
                answer = "error " + error.Message;
            }
            Console.WriteLine(answer.Replace('\r', ' ').Replace('\n', ' '));
        }
    }
}
