using System;
using System.IO;
using System.Linq;

namespace Kvorum
{
    /// <summary>A path from which the proxy can be started, until this is disposed.</summary>
    internal sealed class Executable : IDisposable
    {
        private readonly string privateFolder;

        /// <param name="configured">A path, or null for the executable that the package has put beside the application.</param>
        internal Executable(string configured)
        {
            Path = Find(configured ?? (Native.IsWindows ? "kvorum-proxy.exe" : "kvorum-proxy"));
            if (Native.IsWindows || Native.MayExecute(Path))
            {
                return;
            }
            // NuGet and ZIP files lose the permission, and the application's folder is often not writable.
            string original = Path;
            privateFolder = System.IO.Path.Combine(System.IO.Path.GetTempPath(), "kvorum-" + Guid.NewGuid());
            Native.CreatePrivateFolder(privateFolder);
            Path = System.IO.Path.Combine(privateFolder, "kvorum-proxy");
            try
            {
                File.Copy(original, Path);
                Native.MakeExecutable(Path);
            }
            catch
            {
                Dispose();
                throw;
            }
        }

        internal string Path { get; }

        /// <summary>Removes the copy, if there is one. A process that runs it continues.</summary>
        public void Dispose()
        {
            if (privateFolder != null)
            {
                Directory.Delete(privateFolder, true);
            }
        }

        private static string Find(string name)
        {
            AppDomain domain = AppDomain.CurrentDomain;
            // ASP.NET runs copies of the assemblies from a temporary folder, and names their own `bin` here.
            string[] folders = ((domain.RelativeSearchPath ?? "") + ";").Split(';');
            string[] paths = folders.Select(folder => System.IO.Path.Combine(domain.BaseDirectory, folder, name)).ToArray();
            return paths.FirstOrDefault(File.Exists)
                ?? throw new KvorumProxyException($"{paths[0]} does not exist; deploy it with the application, or set KVORUM_EXECUTABLE");
        }
    }
}
