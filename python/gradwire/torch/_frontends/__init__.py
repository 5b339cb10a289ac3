"""Each front end maps one kind of training onto a session, and imports no other."""
