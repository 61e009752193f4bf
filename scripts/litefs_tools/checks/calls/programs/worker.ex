# Erlang's sqlite3, a port driver in the VM's own process. ../workers.py has the protocol.
defmodule Worker do
  # The first argument says how to mail: by `socket`, or by a `child` command.
  def main do
    [way, name, path, pragmas, claim, host, port] = System.argv()
    {:ok, _} = :sqlite3.open(:db, file: to_charlist(path))
    for pragma <- String.split(pragmas, ";"), do: sql(pragma)
    work(name, claim, mailer(way, host, port))
  end

  defp work(name, claim, mail) do
    :ok = sql("BEGIN IMMEDIATE")
    [{job}] = sql(claim)[:rows]
    :ok = sql("COMMIT")
    mail.("#{name} #{job}\n")
    work(name, claim, mail)
  end

  defp sql(text), do: :sqlite3.sql_exec_timeout(:db, text, :infinity)

  defp mailer("socket", host, port) do
    {:ok, socket} = :gen_tcp.connect(to_charlist(host), String.to_integer(port), active: false)

    fn text ->
      :ok = :gen_tcp.send(socket, text)
      {:ok, _} = :gen_tcp.recv(socket, 1)
    end
  end

  # The VM does not fork. It asks its helper erl_child_setup, which has made no commit.
  defp mailer("child", host, port) do
    script = ~s(exec <>/dev/tcp/#{host}/#{port} && printf %s "$0" >&0 && read)
    fn text -> {_, 0} = System.cmd("bash", ["-c", script, text]) end
  end
end
