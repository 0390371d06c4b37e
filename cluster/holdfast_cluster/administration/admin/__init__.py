"""The operations with which operators inspect and change a cluster; `servicer` declares all of them."""
