# shellcheck shell=bash
# docs/operate/state.md: a node in a container, whose program writes beside its code and below HOME.
top=$PWD
mkdir image layers app home
mount -t tmpfs tmpfs layers
cat >image/app.py <<'PY'
import os, pathlib, signal, sqlite3
if not os.environ.get("IDLE"):
    for name in "media", "tmp", "cache", "thumbs", os.path.expanduser("~/.shop"):
        os.makedirs(name, exist_ok=True)
    db = sqlite3.connect(os.path.expanduser("~/.shop/main"))
    db.executescript("pragma journal_mode = wal; create table t(x)")
    for name in "tmp/part", "cache/a", "thumbs/a", "app.log", ".key":
        pathlib.Path(name).write_text("x")
    open("tmp/ready", "w").close()
    open("../go").read()
    os.system("mv tmp/part media/cat")
if os.environ.get("DEEP"):  # the kernel gives no path of more than 4096 bytes
    for _ in range(20):
        os.mkdir("d" * 250)
        os.chdir("d" * 250)
    pathlib.Path("a").write_text("x")
signal.pause()
PY
mkfifo go
# container NAME ENTRIES: starts the node in a new root.
container() {
  cd "$top" || exit
  mkdir -p "layers/$1"/{upper,work}
  mount -t overlay -o "lowerdir=image,upperdir=layers/$1/upper,workdir=layers/$1/work" overlay app
  rm -rf home/.shop
  cat >node.yml <<YML
data: {dir: $top/data}
fuse: {dir: $top/litefs}
lease: {type: static, hostname: one}
files: {paths: ["**"]}
doctor: {ignore: ["state:thumbs"]}
exec: [$2 {cmd: "$python app.py"}]
YML
  cd app || exit
  HOME=$top/home ${launcher:-launch_contained} 2 ../node.yml
}
python=$(python3 -c 'import sys; print(sys.executable)')
status() { litefs status | tr -s ' \n' ' ' || true; }
names_all() { prints 'degraded.*--file \.key.*--files media.*--files .~/\.shop' status; }

container first ''
eventually test -e tmp/ready
echo "of another process" >foreign
echo >../go
eventually names_all
if prints 'cache/|thumbs|app\.log|foreign|tmp/(part|ready)' status; then exit 1; fi
stop 2 || [ $? = 143 ]

IDLE=1 container second ''
eventually names_all
prints 'already lost' status
stop 2 || [ $? = 143 ]

container third "{cmd: litefs link --file .key $top/litefs/key}, {cmd: litefs link media $top/litefs/media},
  {cmd: litefs link ~/.shop $top/litefs/shop},"
echo >../go
mount=$(root_of 2)$top/litefs
eventually test -s "$mount/media/cat"
litefs doctor || true
prints 'verdict healthy.*shop/main' status
grep x "$mount/key"
stop 2 || [ $? = 143 ]

IDLE=1 DEEP=1 container fourth ''
eventually prints 'degraded.*cannot tell which file' status
{ litefs doctor || true; } | tr -s ' \n' ' ' | grep 'File name too long'
