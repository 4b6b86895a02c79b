"""All options of a node: names, types, defaults, and where they are set.

Imports no other package of `app` except errors.
"""

from app.settings.loading import SettingsError, load_settings, misspelt_variables
from app.settings.options import Settings, TlsFiles
from app.settings.values import Address, JoinTarget, MirroredRegistry, RegistryLocation

__all__ = [
    "Address",
    "JoinTarget",
    "MirroredRegistry",
    "RegistryLocation",
    "Settings",
    "SettingsError",
    "TlsFiles",
    "load_settings",
    "misspelt_variables",
]
