# scripts/dist defines the macros that begin with litefs_, and has staged the files.
Name: litefs
Version: %{litefs_version}
Release: 1
Summary: %{litefs_summary}
License: Apache-2.0
Packager: %{litefs_maintainer}

# The staged files are already stripped and compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

%description
%{litefs_description}

%install
cp -a "%{litefs_root}/." "%{buildroot}"

%post -f %{litefs_scripts}/after-change.sh

%preun -f %{litefs_scripts}/before-removal.sh

%postun -f %{litefs_scripts}/after-change.sh

%files
%config(noreplace) /etc/litefs.yml
/usr/bin/litefs
/usr/lib/systemd/system/litefs.service
/usr/share/bash-completion/completions/litefs
/usr/share/fish/vendor_completions.d/litefs.fish
/usr/share/zsh/site-functions/_litefs
%doc /usr/share/doc/litefs
%doc /usr/share/man/man1/*
%license /usr/share/licenses/litefs
