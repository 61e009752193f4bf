import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.Scanner;

/** Xerial's JDBC driver. ../client.py has the protocol. */
public class Client {
    static Connection db;

    static void open(String name) throws SQLException {
        db = DriverManager.getConnection("jdbc:sqlite:" + name);
    }

    static String serve(String verb, String text) throws SQLException {
        switch (verb) {
            case "default" -> open(text);
            case "readonly" -> open("file:" + text + "?mode=ro");
            case "nolock" -> open("file:" + text + "?nolock=1");
            case "close" -> db.close();
            default -> {
                try (var statement = db.createStatement()) {
                    if (statement.execute(text)) {
                        var rows = statement.getResultSet();
                        rows.next();
                        return rows.getString(1);
                    }
                }
            }
        }
        return "";
    }

    public static void main(String[] args) {
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            String[] request = lines.nextLine().split(" ", 2);
            String answer;
            try {
                answer = "ok " + serve(request[0], request[1]);
            } catch (Exception error) {
                answer = "error " + error.getMessage();
            }
            System.out.println(answer.replace('\n', ' '));
        }
    }
}
