"""The applications, by their names on the command line."""

from .application import Application
from .datasette import Datasette
from .fossil import Fossil
from .ghost import Ghost
from .gitea import Gitea
from .ihatemoney import IHateMoney
from .isso import Isso
from .kanboard import Kanboard
from .mediawiki import MediaWiki
from .pocketbase import PocketBase
from .redmine import Redmine
from .roundup import Roundup
from .synapse import Synapse
from .trac import Trac
from .wagtail import Wagtail

APPLICATIONS: dict[str, type[Application]] = {
    "datasette": Datasette,
    "fossil": Fossil,
    "ghost": Ghost,
    "gitea": Gitea,
    "ihatemoney": IHateMoney,
    "isso": Isso,
    "kanboard": Kanboard,
    "mediawiki": MediaWiki,
    "pocketbase": PocketBase,
    "redmine": Redmine,
    "roundup": Roundup,
    "synapse": Synapse,
    "trac": Trac,
    "wagtail": Wagtail,
}
