"""How the versions of an app fare: their outcomes and health, the fallback, and whether code can replay a journal."""
